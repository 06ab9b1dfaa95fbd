apiVersion: example.com/v1
kind: Widget
metadata: {name: sample}
colour: red
---
apiVersion: v1
kind: ConfigMap
metadata: {name: sample}
data: {file: "config\n"}
---
apiVersion: v1
kind: Secret
metadata: {name: sample}
stringData: {file: "secret\n"}

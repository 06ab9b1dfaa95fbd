apiVersion: v1
kind: ConfigMap
metadata: {name: from-channel, namespace: default}
data: {version: first}

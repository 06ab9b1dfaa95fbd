apiVersion: apps/v1
kind: Deployment
metadata:
  name: hello-js
spec:
  replicas: 1
  selector:
    matchLabels:
      app: hello-js
  template:
    metadata:
      labels:
        app: hello-js
      annotations:
        coracle.dev/requests-per-instance: "10000"
    spec:
      enableServiceLinks: false
      containers:
        - name: hello-js
          image: registry.coracle.internal/default/hello-js:v1
          ports:
            - name: http
              containerPort: 8080
          resources:
            limits:
              memory: 256Mi
---
apiVersion: v1
kind: Service
metadata:
  name: hello-js
spec:
  type: NodePort
  selector:
    app: hello-js
  ports:
    - name: http
      port: 80
      targetPort: http
      nodePort: 30082

apiVersion: apps/v1
kind: Deployment
metadata:
  name: hello-python
spec:
  replicas: 1
  selector:
    matchLabels:
      app: hello-python
  template:
    metadata:
      labels:
        app: hello-python
      annotations:
        coracle.dev/requests-per-instance: "10000"
    spec:
      enableServiceLinks: false
      containers:
        - name: hello-python
          image: registry.coracle.internal/default/hello-python:v1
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
  name: hello-python
spec:
  type: NodePort
  selector:
    app: hello-python
  ports:
    - name: http
      port: 80
      targetPort: http
      nodePort: 30083

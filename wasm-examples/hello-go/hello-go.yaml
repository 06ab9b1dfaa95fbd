apiVersion: apps/v1
kind: Deployment
metadata:
  name: hello-go
spec:
  replicas: 1
  selector:
    matchLabels:
      app: hello-go
  template:
    metadata:
      labels:
        app: hello-go
    spec:
      containers:
        - name: hello-go
          image: registry.coracle.internal/default/hello-go:v1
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
  name: hello-go
spec:
  type: NodePort
  selector:
    app: hello-go
  ports:
    - name: http
      port: 80
      targetPort: http
      nodePort: 30086

apiVersion: apps/v1
kind: Deployment
metadata:
  name: hello-axum
spec:
  replicas: 1
  selector:
    matchLabels:
      app: hello-axum
  template:
    metadata:
      labels:
        app: hello-axum
      annotations:
        coracle.dev/requests-per-instance: "10000"
    spec:
      enableServiceLinks: false
      containers:
        - name: hello-axum
          image: registry.coracle.internal/default/hello-axum:v1
          ports:
            - name: http
              containerPort: 8080
          resources:
            limits:
              memory: 64Mi
---
apiVersion: v1
kind: Service
metadata:
  name: hello-axum
spec:
  type: NodePort
  selector:
    app: hello-axum
  ports:
    - name: http
      port: 80
      targetPort: http
      nodePort: 30087

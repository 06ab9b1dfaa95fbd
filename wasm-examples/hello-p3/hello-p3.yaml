apiVersion: apps/v1
kind: Deployment
metadata:
  name: hello-p3
spec:
  replicas: 1
  selector:
    matchLabels:
      app: hello-p3
  template:
    metadata:
      labels:
        app: hello-p3
    spec:
      containers:
        - name: hello-p3
          image: registry.coracle.internal/default/hello-p3:v1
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
  name: hello-p3
spec:
  type: NodePort
  selector:
    app: hello-p3
  ports:
    - name: http
      port: 80
      targetPort: http
      nodePort: 30081

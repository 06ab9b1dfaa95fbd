apiVersion: apps/v1
kind: Deployment
metadata:
  name: key-value
spec:
  replicas: 3
  selector:
    matchLabels:
      app: key-value
  template:
    metadata:
      labels:
        app: key-value
    spec:
      containers:
        - name: key-value
          image: registry.coracle.internal/default/key-value:v1
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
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
  name: key-value
spec:
  type: NodePort
  selector:
    app: key-value
  ports:
    - name: http
      port: 80
      targetPort: http
      nodePort: 30084

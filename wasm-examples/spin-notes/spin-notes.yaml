apiVersion: apps/v1
kind: Deployment
metadata:
  name: spin-notes
spec:
  replicas: 2
  selector:
    matchLabels:
      app: spin-notes
  template:
    metadata:
      labels:
        app: spin-notes
    spec:
      containers:
        - name: spin-notes
          image: registry.coracle.internal/default/spin-notes:v1
          env:
            - name: SPIN_VARIABLE_PLACEHOLDER
              value: nothing here yet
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
  name: spin-notes
spec:
  type: NodePort
  selector:
    app: spin-notes
  ports:
    - name: http
      port: 80
      targetPort: http
      nodePort: 30085

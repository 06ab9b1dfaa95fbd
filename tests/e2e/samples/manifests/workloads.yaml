apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 1Mi}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: local}
spec:
  selector: {matchLabels: {app: local}}
  template:
    metadata: {labels: {app: local}}
    spec:
      containers:
        - name: c
          image: coracle.local/local:v1
          imagePullPolicy: Never
          ports: [{containerPort: 8080}]
          volumeMounts:
            - {name: config, mountPath: /config}
            - {name: data, mountPath: /data}
            - {name: secret, mountPath: /secret}
      volumes:
        - {name: config, configMap: {name: sample}}
        - {name: data, persistentVolumeClaim: {claimName: data}}
        - {name: secret, secret: {secretName: sample}}
---
apiVersion: v1
kind: Service
metadata: {name: local}
spec:
  selector: {app: local}
  ports: [{port: 8080}]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: local}
spec:
  rules:
    - host: local.test
      http:
        paths: [{path: /, pathType: Prefix, backend: {service: {name: local, port: {number: 8080}}}}]
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: daemon}
spec:
  selector: {matchLabels: {app: daemon}}
  template:
    metadata:
      labels: {app: daemon}
      # Null, as many Helm charts render it.
      annotations:
    spec:
      containers:
        - {name: c, image: "registry.coracle.internal/pushed:v1", imagePullPolicy: Always}

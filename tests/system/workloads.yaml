# Pods that run throughout the scenario. `web` and `client` record their shutdown in /data/shutdown.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 16Mi}}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: local-sized}
provisioner: coracle.dev/local
volumeBindingMode: WaitForFirstConsumer
parameters: {enforceSize: "true"}
---
# A file system on a loop device.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: sized}
spec:
  storageClassName: local-sized
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 16Mi}}
---
# Guaranteed. Its hook and its exit together outlast the unit's TimeoutStopSec in the test.
apiVersion: v1
kind: Pod
metadata:
  name: web
  labels: {app: web}
spec:
  terminationGracePeriodSeconds: 60
  containers:
    - name: main
      image: busybox:v1
      imagePullPolicy: Never
      command:
        - sh
        - -c
        - |
          trap 'sleep 3; echo exited >> /data/shutdown; exit' TERM
          echo 'Hello from Linux' > /data/index.html
          httpd -f -p 8080 -h /data &
          wait
      lifecycle:
        preStop:
          exec: {command: [sh, -c, "sleep 20; echo preStop >> /data/shutdown"]}
      resources:
        limits: {cpu: 500m, memory: 64Mi}
      volumeMounts: [{name: data, mountPath: /data}, {name: sized, mountPath: /sized}]
  volumes:
    - {name: data, persistentVolumeClaim: {claimName: data}}
    - {name: sized, persistentVolumeClaim: {claimName: sized}}
---
# Burstable. It keeps running after SIGTERM, so it is killed before `web` exits.
apiVersion: v1
kind: Pod
metadata:
  name: client
  labels: {app: client}
spec:
  terminationGracePeriodSeconds: 6
  containers:
    - name: main
      image: busybox:v1
      imagePullPolicy: Never
      command:
        - sh
        - -c
        - |
          trap 'while sleep 1; do echo lingering >> /data/shutdown; done' TERM
          sleep 100000 &
          wait
      resources:
        requests: {memory: 200Mi}
      volumeMounts: [{name: data, mountPath: /data}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]
---
# BestEffort, and not allowed by the NetworkPolicy. Its init container writes to a volume that a reboot empties.
apiVersion: v1
kind: Pod
metadata: {name: stranger}
spec:
  terminationGracePeriodSeconds: 1
  initContainers:
    - name: init
      image: busybox:v1
      imagePullPolicy: Never
      command: [sh, -c, "cat /proc/sys/kernel/random/boot_id > /memory/boot-id"]
      volumeMounts: [{name: memory, mountPath: /memory}]
  containers:
    - name: main
      image: busybox:v1
      imagePullPolicy: Never
      command: [sleep, "100000"]
      securityContext: {readOnlyRootFilesystem: true}
      volumeMounts: [{name: memory, mountPath: /memory}]
  volumes: [{name: memory, emptyDir: {medium: Memory}}]
---
apiVersion: v1
kind: Pod
metadata:
  name: hello
  labels: {app: hello}
spec:
  containers:
    - name: main
      image: hello:v1
      imagePullPolicy: Never
      resources:
        limits: {cpu: 100m, memory: 32Mi}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  type: NodePort
  selector: {app: web}
  ports: [{port: 80, targetPort: 8080, nodePort: 30081}]
---
apiVersion: v1
kind: Service
metadata: {name: hello}
spec:
  type: NodePort
  selector: {app: hello}
  ports: [{port: 80, targetPort: 8080, nodePort: 30080}]

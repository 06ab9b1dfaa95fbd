# A Pod whose hooks leave files on the host.
apiVersion: v1
kind: Pod
metadata:
  name: hooks
  namespace: default
spec:
  containers:
    - name: web
      image: hello:v1
      imagePullPolicy: Never
      lifecycle:
        postStart:
          exec:
            command: [sh, -c, "echo > /hooks/started"]
        preStop:
          exec:
            command: [sh, -c, "echo > /hooks/stopped"]
      volumeMounts:
        - name: hooks
          mountPath: /hooks
  volumes:
    - name: hooks
      hostPath:
        path: /srv/hooks
        type: DirectoryOrCreate

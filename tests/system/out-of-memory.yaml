# Only a child process exceeds the limit, so the container exits only if the kernel kills its whole cgroup.
apiVersion: v1
kind: Pod
metadata: {name: linux-hog}
spec:
  restartPolicy: Never
  containers:
    - name: main
      image: busybox:v1
      imagePullPolicy: Never
      command: [sh, -c, "dd if=/dev/zero of=/dev/null bs=64M count=1; sleep 100000"]
      resources:
        limits: {memory: 32Mi}
---
apiVersion: v1
kind: Pod
metadata: {name: wasm-hog}
spec:
  restartPolicy: Never
  containers:
    - name: main
      image: probe:v1
      imagePullPolicy: Never
      args: [hog, "64"]
      resources:
        limits: {memory: 32Mi}

# The volume in the sample snapshot.
apiVersion: v1
kind: PersistentVolume
metadata:
  name: pvc-sample
  annotations: {coracle.dev/node: node, pv.kubernetes.io/provisioned-by: coracle.dev/local}
spec:
  accessModes: [ReadWriteOnce]
  capacity: {storage: 1Mi}
  local: {path: /volumes/bbbbbbbb/pvc-sample}
  nodeAffinity:
    required:
      nodeSelectorTerms:
      - matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [node]}]

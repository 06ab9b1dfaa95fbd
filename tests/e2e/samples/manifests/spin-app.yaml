apiVersion: core.spinkube.dev/v1alpha1
kind: SpinApp
metadata: {name: spin}
spec: {image: "registry.coracle.internal/spin:v1", executor: containerd-shim-spin, replicas: 1}

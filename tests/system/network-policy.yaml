apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: only-client}
spec:
  podSelector:
    matchExpressions: [{key: app, operator: In, values: [web, hello]}]
  ingress:
    - from: [{podSelector: {matchLabels: {app: client}}}]

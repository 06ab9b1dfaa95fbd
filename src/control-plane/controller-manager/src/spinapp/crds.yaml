# SpinKube's resources. Volumes and the like are validated as a part of the Deployment.
- apiVersion: apiextensions.k8s.io/v1
  kind: CustomResourceDefinition
  metadata: {name: spinapps.core.spinkube.dev}
  spec:
    group: core.spinkube.dev
    names: {kind: SpinApp, plural: spinapps}
    scope: Namespaced
    versions:
      - name: v1alpha1
        served: true
        storage: true
        subresources:
          status: {}
          scale: {specReplicasPath: .spec.replicas, statusReplicasPath: .status.replicas, labelSelectorPath: .status.selector}
        additionalPrinterColumns:
          - {name: Ready, type: integer, jsonPath: .status.readyReplicas}
          - {name: Desired, type: integer, jsonPath: .spec.replicas}
          - {name: Executor, type: string, jsonPath: .spec.executor}
        schema:
          openAPIV3Schema:
            type: object
            required: [spec]
            properties:
              status: &object {type: object, x-kubernetes-preserve-unknown-fields: true}
              spec:
                type: object
                required: [image]
                properties:
                  image: &string {type: string}
                  executor: *string
                  serviceAccountName: *string
                  replicas: &count {type: integer, format: int32, minimum: 0}
                  enableAutoscaling: {type: boolean}
                  components: {type: array, minItems: 1, items: *string}
                  imagePullSecrets: &objects {type: array, items: *object}
                  volumes: *objects
                  volumeMounts: *objects
                  podLabels: &strings {type: object, additionalProperties: *string}
                  podAnnotations: *strings
                  deploymentAnnotations: *strings
                  serviceAnnotations: *strings
                  invocationLimits: *strings
                  resources: {type: object, properties: {limits: *object, requests: *object}}
                  variables: &variables
                    type: array
                    items: {type: object, required: [name], properties: {name: *string, value: *string, valueFrom: *object}}
                  checks:
                    type: object
                    properties:
                      liveness: &probe
                        type: object
                        required: [httpGet]
                        properties:
                          httpGet: {type: object, required: [path], properties: {path: *string, httpHeaders: *objects}}
                          initialDelaySeconds: {type: integer, format: int32, default: 10}
                          periodSeconds: *count
                          timeoutSeconds: *count
                          successThreshold: *count
                          failureThreshold: *count
                      readiness: *probe
                  runtimeConfig:
                    type: object
                    properties:
                      loadFromSecret: *string
                      keyValueStores: &backends
                        type: array
                        items: {type: object, required: [name, type], properties: {name: *string, type: *string, options: *variables}}
                      sqliteDatabases: *backends
                      llmCompute: {type: object, required: [type], properties: {type: *string, options: *variables}}
- apiVersion: apiextensions.k8s.io/v1
  kind: CustomResourceDefinition
  metadata: {name: spinappexecutors.core.spinkube.dev}
  spec:
    group: core.spinkube.dev
    names: {kind: SpinAppExecutor, plural: spinappexecutors}
    scope: Namespaced
    versions:
      - name: v1alpha1
        served: true
        storage: true
        subresources: {status: {}}
        schema:
          openAPIV3Schema:
            type: object
            properties:
              status: {type: object}
              spec:
                type: object
                required: [createDeployment]
                properties:
                  createDeployment: {type: boolean}
                  deploymentConfig:
                    type: object
                    properties:
                      runtimeClassName: *string
                      spinImage: *string
                      caCertSecret: *string
                      installDefaultCACerts: {type: boolean}
                      otel:
                        type: object
                        properties:
                          exporter_otlp_endpoint: *string
                          exporter_otlp_traces_endpoint: *string
                          exporter_otlp_metrics_endpoint: *string
                          exporter_otlp_logs_endpoint: *string

# A small valid object of each kind that can be created. Those without a name are called `extreme`.
# Nothing here can start a container, pull an image or call a webhook.
- {apiVersion: v1, kind: Pod, spec: &pod {restartPolicy: Never, containers: [&container {name: a, image: absent.test/a, imagePullPolicy: Never}]}}
- {apiVersion: v1, kind: PodTemplate, template: &template {metadata: {labels: &labels {app: extreme}}, spec: {containers: [*container]}}}
- {apiVersion: v1, kind: ReplicationController, spec: {selector: *labels, template: *template}}
- {apiVersion: v1, kind: Binding, target: {kind: Node, name: absent}}
- {apiVersion: v1, kind: ConfigMap}
- {apiVersion: v1, kind: Secret}
- {apiVersion: v1, kind: ServiceAccount}
- {apiVersion: v1, kind: Service, spec: {selector: *labels, ports: [{name: a, port: 1}]}}
- {apiVersion: v1, kind: Endpoints, subsets: [{addresses: [{ip: 192.0.2.1}], ports: [{name: a, port: 1}]}]}
- {apiVersion: v1, kind: Event, involvedObject: {kind: Pod, namespace: default, name: absent}}
- {apiVersion: v1, kind: LimitRange, spec: {limits: [{type: Container}]}}
- {apiVersion: v1, kind: ResourceQuota}
- {apiVersion: v1, kind: Namespace}
- {apiVersion: v1, kind: Node}
- {apiVersion: v1, kind: PersistentVolumeClaim, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}
- {apiVersion: v1, kind: PersistentVolume, spec: {accessModes: [ReadWriteOnce], capacity: {storage: 1Mi}, hostPath: {path: /absent}}}
- {apiVersion: apps/v1, kind: Deployment, spec: &workload {selector: {matchLabels: *labels}, template: *template}}
- {apiVersion: apps/v1, kind: ReplicaSet, spec: *workload}
- {apiVersion: apps/v1, kind: DaemonSet, spec: *workload}
- {apiVersion: apps/v1, kind: StatefulSet, spec: {podManagementPolicy: Parallel, selector: {matchLabels: *labels}, template: *template}}
- {apiVersion: apps/v1, kind: ControllerRevision, revision: 1, data: {}}
- {apiVersion: batch/v1, kind: Job, spec: {template: {spec: *pod}}}
- {apiVersion: batch/v1, kind: CronJob, spec: {schedule: "* * * * *", jobTemplate: {spec: {template: {spec: *pod}}}}}
- apiVersion: autoscaling/v2
  kind: HorizontalPodAutoscaler
  spec: &autoscaler {scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: absent}, maxReplicas: 2}
- {apiVersion: autoscaling/v1, kind: HorizontalPodAutoscaler, spec: *autoscaler}
- {apiVersion: policy/v1, kind: PodDisruptionBudget, spec: {selector: {matchLabels: *labels}}}
- apiVersion: events.k8s.io/v1
  kind: Event
  eventTime: "2026-01-01T00:00:00.000000Z"
  action: a
  reason: a
  type: Normal
  reportingController: a
  reportingInstance: a
  regarding: {kind: Pod, namespace: default, name: absent}
- {apiVersion: coordination.k8s.io/v1, kind: Lease}
- {apiVersion: scheduling.k8s.io/v1, kind: PriorityClass, value: 1}
- {apiVersion: node.k8s.io/v1, kind: RuntimeClass, handler: a}
- apiVersion: discovery.k8s.io/v1
  kind: EndpointSlice
  addressType: IPv4
  endpoints: [{addresses: [192.0.2.1]}]
- {apiVersion: networking.k8s.io/v1, kind: IngressClass, spec: {controller: example.test/a}}
- apiVersion: networking.k8s.io/v1
  kind: Ingress
  spec:
    rules: [{host: a, http: {paths: [{path: /a, pathType: Prefix, backend: {service: {name: a, port: {number: 1}}}}]}}]
- {apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, spec: {podSelector: {matchLabels: *labels}}}
- {apiVersion: networking.k8s.io/v1, kind: IPAddress, metadata: {name: 192.0.2.1}, spec: {parentRef: {group: example.test, resource: a, name: a}}}
- {apiVersion: networking.k8s.io/v1, kind: ServiceCIDR, spec: {cidrs: [127.250.0.0/24]}}
- {apiVersion: rbac.authorization.k8s.io/v1, kind: Role, rules: &rules [{apiGroups: [a], resources: [a], verbs: [get]}]}
- {apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRole, rules: *rules}
- {apiVersion: rbac.authorization.k8s.io/v1, kind: RoleBinding, roleRef: &role {kind: ClusterRole, name: absent}, subjects: &users [{kind: User, name: a}]}
- {apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRoleBinding, roleRef: *role, subjects: *users}
- {apiVersion: authentication.k8s.io/v1, kind: SelfSubjectReview}
- {apiVersion: authentication.k8s.io/v1, kind: TokenReview, spec: {token: a}}
- {apiVersion: authorization.k8s.io/v1, kind: SelfSubjectRulesReview, metadata: {name: ""}, spec: {namespace: default}}
- {apiVersion: authorization.k8s.io/v1, kind: SelfSubjectAccessReview, metadata: {name: ""}, spec: {resourceAttributes: {verb: get}}}
- apiVersion: authorization.k8s.io/v1
  kind: SubjectAccessReview
  metadata: {name: ""}
  spec: &review {user: a, resourceAttributes: {namespace: default, verb: get}}
- {apiVersion: authorization.k8s.io/v1, kind: LocalSubjectAccessReview, metadata: {name: ""}, spec: *review}
- {apiVersion: certificates.k8s.io/v1, kind: CertificateSigningRequest, spec: {signerName: example.test/a, usages: [client auth]}}
- {apiVersion: storage.k8s.io/v1, kind: CSIDriver, spec: {}}
- {apiVersion: storage.k8s.io/v1, kind: CSINode, spec: {drivers: [{name: a, nodeID: a}]}}
- {apiVersion: storage.k8s.io/v1, kind: CSIStorageCapacity, storageClassName: a}
- {apiVersion: storage.k8s.io/v1, kind: StorageClass, provisioner: a}
- {apiVersion: storage.k8s.io/v1, kind: VolumeAttachment, spec: {attacher: a, nodeName: absent, source: {persistentVolumeName: a}}}
- {apiVersion: storage.k8s.io/v1, kind: VolumeAttributesClass, driverName: a, parameters: {a: a}}
- {apiVersion: resource.k8s.io/v1, kind: DeviceClass, spec: {}}
- {apiVersion: resource.k8s.io/v1, kind: ResourceClaim, spec: &claim {devices: {requests: [{name: a, exactly: {deviceClassName: a}}]}}}
- {apiVersion: resource.k8s.io/v1, kind: ResourceClaimTemplate, spec: {spec: *claim}}
- apiVersion: resource.k8s.io/v1
  kind: ResourceSlice
  spec: {driver: example.test, allNodes: true, pool: {name: a, generation: 1, resourceSliceCount: 1}, devices: [{name: a}]}
- apiVersion: flowcontrol.apiserver.k8s.io/v1
  kind: FlowSchema
  spec:
    priorityLevelConfiguration: {name: catch-all}
    rules: [{subjects: [{kind: User, user: {name: a}}], resourceRules: [{apiGroups: [a], resources: [a], verbs: [get], clusterScope: true}]}]
- apiVersion: flowcontrol.apiserver.k8s.io/v1
  kind: PriorityLevelConfiguration
  spec: {type: Limited, limited: {limitResponse: {type: Queue, queuing: {}}}}
- apiVersion: admissionregistration.k8s.io/v1
  kind: ValidatingWebhookConfiguration
  webhooks: &webhooks
    - name: a.example.test
      admissionReviewVersions: [v1]
      sideEffects: None
      clientConfig: {service: {namespace: default, name: absent}}
      rules: &resources [{operations: [CREATE], apiGroups: [absent.test], apiVersions: [v1], resources: [a]}]
- {apiVersion: admissionregistration.k8s.io/v1, kind: MutatingWebhookConfiguration, webhooks: *webhooks}
- apiVersion: admissionregistration.k8s.io/v1
  kind: ValidatingAdmissionPolicy
  spec: {matchConstraints: {resourceRules: *resources}, validations: [{expression: "true"}]}
- {apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingAdmissionPolicyBinding, spec: {policyName: a, validationActions: [Deny]}}
- apiVersion: admissionregistration.k8s.io/v1
  kind: MutatingAdmissionPolicy
  spec:
    matchConstraints: {resourceRules: *resources}
    reinvocationPolicy: Never
    mutations: [{patchType: JSONPatch, jsonPatch: {expression: "[]"}}]
- {apiVersion: admissionregistration.k8s.io/v1, kind: MutatingAdmissionPolicyBinding, spec: {policyName: a}}
- apiVersion: apiregistration.k8s.io/v1
  kind: APIService
  metadata: {name: v1.absent.test}
  spec: {group: absent.test, version: v1, groupPriorityMinimum: 1, versionPriority: 1}
- apiVersion: apiextensions.k8s.io/v1
  kind: CustomResourceDefinition
  metadata: {name: gadgets.example.test}
  spec:
    group: example.test
    scope: Namespaced
    names: {plural: gadgets, kind: Gadget}
    versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
- {apiVersion: example.test/v1, kind: Widget, spec: {}}

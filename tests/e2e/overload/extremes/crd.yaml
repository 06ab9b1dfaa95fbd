apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.example.test}
spec:
  group: example.test
  scope: Namespaced
  names: {plural: widgets, kind: Widget}
  versions:
    - name: v1
      served: true
      storage: true
      schema:
        openAPIV3Schema:
          type: object
          properties:
            spec:
              type: object
              properties:
                size: {type: integer, x-kubernetes-validations: [{rule: self + 1 > self}]}
                text: {type: string, pattern: "^(a|b)+$"}
                labels: {type: object, additionalProperties: {type: string, maxLength: 0}}
                tags: {type: array, x-kubernetes-list-type: set, items: {type: string}}
                numbers: {type: array, items: {type: integer, enum: [1, 2]}}
                unique:
                  type: array
                  maxItems: 1000
                  items: {type: integer}
                  x-kubernetes-validations: [{rule: "self.all(a, self.exists_one(b, a == b))"}]
                parts:
                  type: array
                  x-kubernetes-list-type: map
                  x-kubernetes-list-map-keys: [name]
                  items:
                    type: object
                    required: [name]
                    properties:
                      name: {type: string, maxLength: 20}
                      weights: {type: array, items: {type: integer}, default: [1, 2, 3, 4, 5, 6, 7, 8]}

apiVersion: apps/v1
kind: Deployment
metadata:
  name: serial-sensor
spec:
  # Two Pods would each get a part of the port's data.
  strategy:
    type: Recreate
  selector:
    matchLabels:
      app: serial-sensor
  template:
    metadata:
      labels:
        app: serial-sensor
      annotations:
        coracle.dev/serial: /dev/sensor=9600,8N1
    spec:
      containers:
        - name: reader
          image: coracle.local/serial-sensor:v1
          imagePullPolicy: IfNotPresent
          args: ["/dev/sensor", "sensors/greenhouse"]
          env:
            - name: BROKER
              valueFrom:
                secretKeyRef:
                  name: serial-sensor
                  key: broker
          volumeMounts:
            - name: sensor
              mountPath: /dev/sensor
              readOnly: true
      volumes:
        - name: sensor
          hostPath:
            path: /dev/ttyUSB0
            type: CharDevice

# An elastic job of four pods with one learner each. NOT RUN on a cluster: it was only checked against the schema of
# Kubernetes 1.33. Set the image, the script and the volume claim, then:
#   kubectl create secret generic dpsgd --from-file=secret=job.secret
#   kubectl apply -f hostfiles/kubernetes-elastic.yaml
# See docs/elastic-cluster.md.
apiVersion: v1
kind: Service
metadata:
  name: dpsgd
spec:
  clusterIP: None # gives the pods their names, dpsgd-0.dpsgd and so on
  publishNotReadyAddresses: true
  selector:
    app: dpsgd
  ports:
    - name: meet
      port: 29400
---
apiVersion: batch/v1
kind: Job
metadata:
  name: dpsgd
spec:
  completionMode: Indexed
  completions: 4
  parallelism: 4
  backoffLimit: 20
  podFailurePolicy:
    rules:
      - action: Ignore # a preemption does not count as a failure
        onPodConditions:
          - type: DisruptionTarget
            status: "True"
      - action: FailJob # wrong arguments
        onExitCodes:
          operator: In
          values: [2]
  successPolicy: # the job has ended, so a replacement that is still starting has nobody to join
    rules:
      - succeededCount: 1
  template:
    metadata:
      labels:
        app: dpsgd
    spec:
      subdomain: dpsgd
      restartPolicy: Never
      terminationGracePeriodSeconds: 120 # to save a checkpoint
      containers:
        - name: learner
          image: registry.example.org/your-training:latest
          command: [horovod-dpsgd, elastic]
          args:
            - --learners=1
            - --places=4
            - --min-learners=4
            - --meet=dpsgd-0.dpsgd:29400,dpsgd-1.dpsgd:29400,dpsgd-2.dpsgd:29400,dpsgd-3.dpsgd:29400
            - --listen=$(POD_IP)
            - --ports=29401
            - train.py
          env:
            - name: POD_IP
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
            - name: DPSGD_SECRET
              valueFrom:
                secretKeyRef:
                  name: dpsgd
                  key: secret
          ports:
            - containerPort: 29400
            - containerPort: 29401
          resources:
            limits:
              nvidia.com/gpu: "1"
          volumeMounts:
            - name: checkpoints
              mountPath: /checkpoints
      volumes:
        - name: checkpoints
          persistentVolumeClaim:
            claimName: dpsgd-checkpoints # with the access mode ReadWriteMany: any learner may be the one that saves

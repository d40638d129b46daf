# An elastic job of four pods with one learner each. It was checked against the API server and the Job controller of
# Kubernetes 1.34, but NOT RUN on real nodes. Set the image, the script, the resources and the volume claim, then:
#   kubectl create secret generic dpsgd --from-file=secret=job.secret
#   kubectl apply -f hostfiles/kubernetes-elastic.yaml
# See docs/elastic-cluster.md.
apiVersion: v1
kind: Service
metadata:
  name: dpsgd
spec:
  clusterIP: None # the name dpsgd then resolves to the addresses of all pods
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
  # Before it retries an index, Kubernetes waits twice as long after each failure or preemption, up to ten minutes.
  # So no index is retried: the pod of a spare index takes over at once.
  completionMode: Indexed
  parallelism: 4
  backoffLimitPerIndex: 0
  maxFailedIndexes: 200 # the most pods that are replaced
  completions: 204 # parallelism + maxFailedIndexes
  podFailurePolicy:
    rules:
      - action: FailIndex # a preempted pod is replaced, whatever its exit status
        onPodConditions:
          - type: DisruptionTarget
            status: "True"
      - action: FailJob # wrong arguments, or a run that has diverged
        onExitCodes:
          operator: In
          values: [2, 4]
  successPolicy: # the job has ended, so a replacement that is still starting has nobody to join
    rules:
      - succeededCount: 1
  template:
    metadata:
      labels:
        app: dpsgd
    spec:
      restartPolicy: Never
      terminationGracePeriodSeconds: 120 # to save a checkpoint
      containers:
        - name: learner
          image: registry.example.org/your-training:latest
          command: [bash, -c]
          args:
            # A pod calls those that were listed before it, and later pods call it
            - |
              until pods=$(getent ahosts dpsgd | cut -d ' ' -f 1 | sort -u) && grep -qxF "$POD_IP" <<<"$pods"; do
                sleep 1
              done
              exec horovod-dpsgd elastic --learners=1 --places=4 --min-learners=4 --job=dpsgd \
                --meet="$(printf '[%s]:29400\n' $pods | paste -s -d ,)" --listen="$POD_IP" --ports=29401 \
                train.py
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
            requests: # pods without requests are the first to be evicted
              cpu: "4"
              memory: 16Gi
            limits:
              nvidia.com/gpu: "1"
          volumeMounts:
            - name: checkpoints
              mountPath: /checkpoints
            - name: shm
              mountPath: /dev/shm
      volumes:
        - name: shm # the default of 64 MB is too little for DataLoader workers
          emptyDir:
            medium: Memory
        - name: checkpoints
          persistentVolumeClaim:
            claimName: dpsgd-checkpoints # with the access mode ReadWriteMany: any learner may be the one that saves

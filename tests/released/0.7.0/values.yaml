# docs/kubernetes.md explains certificates, clients, updates and scaling.

image:
  # A released chart names the released image. In a checkout, build deploy/Containerfile, and push
  # the image to a registry that your cluster can reach.
  repository: mneme
  # The default is the chart's appVersion. Put it in quotes: YAML reads 1.10 and 012345 as other numbers.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

clusterDomain: cluster.local

# Whether the first address of a pod is an IPv6 address.
ipv6: false

# The number of the pods' user and group. With `auto` the cluster must assign them, as OpenShift does.
user: 7400

# For all pods, including those of jobs. Such as sidecar.istio.io/inject: "false": the sidecar of a
# service mesh keeps a job from completing.
podLabels: {}
podAnnotations: {}

# The account RELEASE-node, of the nodes and the console.
serviceAccount:
  # Such as eks.amazonaws.com/role-arn, for S3.
  annotations: {}

# The label of Kubernetes nodes that names their zone. Pods are spread over its values, and it
# becomes each storage node's failure domain. With "", each Kubernetes node is a domain of its own.
zoneLabel: topology.kubernetes.io/zone

certificates:
  # job: a job issues them with `mneme cert` at each install and upgrade.
  # cert-manager: cert-manager issues and renews them.
  # existing: you create the secrets.
  source: job
  days: 398
  # Names of clients. Each gets a secret RELEASE-client-NAME.
  clients: []
  # Pods mount the secrets of this many nodes, so that scaling up restarts no pod.
  maxNodes: 32
  # An issuer of cert-manager that is a certificate authority, such as {name: ca, kind: Issuer}.
  # Without one, the chart makes an authority.
  issuerRef: {}

# The members of the catalogue.
members:
  # 1, 3 or 5.
  replicas: 3
  storage:
    size: 8Gi
    className: ""
  resources:
    requests: {cpu: 500m, memory: 512Mi}
  extraArgs: []
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""

# The storage nodes. Before you lower `replicas`, drain the nodes with the highest numbers.
nodes:
  replicas: 3
  # The memory for rows of each node, in Mi, Gi or Ti. The pod asks for this plus `overhead`.
  memory: 4Gi
  overhead: 1Gi
  # The cores that the pod asks for, and the number of its serving threads.
  cores: 2
  # The data directory: five times the size of a node's mutable rows.
  storage:
    size: 20Gi
    className: ""
  # Keep rows in huge pages of 2 MiB, which the Kubernetes node must have reserved. They are requested
  # as hugepages-2Mi. The pod's memory limit includes them too, because some hosts count them against it.
  hugePages: false
  rdma:
    # The pod then runs as root, with IPC_LOCK.
    enabled: false
    # The value of --rdma.
    device: auto
    # What your RDMA device plugin offers.
    resources:
      rdma/hca: 1
  # Use the host's network: clients outside Kubernetes can connect, and RoCE usually needs it.
  hostNetwork: false
  # A directory of the host for the local socket, such as /run/mneme. Pods that mount it at the
  # same path read the rows of their host's node in place.
  socketDir: ""
  # Whether two nodes may run on one Kubernetes node. That is for trying the chart out.
  shareHosts: false
  # Further arguments of `mneme server`, and variables such as the credentials of S3.
  extraArgs: []
  extraEnv: []
  # Further volumes, such as a directory repository or the authority of an S3 server.
  extraVolumes: []
  extraVolumeMounts: []
  # Further resources, such as a DAX device or an SR-IOV function from a device plugin.
  extraResources: {}
  # Further capabilities. A `numa:` pool needs SYS_NICE.
  extraCapabilities: []
  # For the nodes' pods alone, such as k8s.v1.cni.cncf.io/networks. They override `podAnnotations`.
  podAnnotations: {}
  # The resources of each init container. Nodes have no CPU limit, so add a LimitRange if the
  # namespace has a quota on limits.cpu.
  initResources:
    requests: {cpu: 100m, memory: 64Mi}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""

# A pod with the admin's certificate. It serves the web console to `kubectl port-forward`, and
# `kubectl exec` runs commands in it. They start in /tmp, which is writable and ends with the pod.
console:
  enabled: true
  resources:
    requests: {cpu: 100m, memory: 256Mi}
  extraEnv: []
  extraVolumes: []
  extraVolumeMounts: []

# The Redis gateway. It acts as the client `resp`, which needs a grant on each of its tables.
# It needs passwordSecret and tlsSecret. A deleted pod serves for 5 s more, so that the Service can
# stop routing to it.
resp:
  enabled: false
  replicas: 2
  port: 6379
  # Key prefixes and their tables, such as {"item:": items}. Without any, a key is TABLE:KEY.
  map: {}
  # The tables for --padded.
  padded: []
  # A secret with the key `password`.
  passwordSecret: ""
  # A secret of the type kubernetes.io/tls, with a certificate that the Redis clients trust.
  tlsSecret: ""
  extraArgs: []
  # A gateway has one thread for each core of its limit, or of its request if it has no limit.
  resources:
    requests: {cpu: "1", memory: 256Mi}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""

# A CronJob that takes a snapshot of all tables and the catalogue, verifies it, and prunes older ones.
backup:
  enabled: false
  # The name that you have given to `mneme repository add`.
  repository: backups
  # In the time zone of the Kubernetes controller. The alerts expect a backup every day.
  schedule: "17 3 * * *"
  # How many snapshots stay.
  keep: 7
  # Write all rows each time, and not only those that have changed.
  full: false
  # A run is stopped after this time.
  deadlineSeconds: 82800
  resources:
    requests: {cpu: 100m, memory: 256Mi}

# The jobs that issue certificates and replace pods.
jobs:
  # The job that replaces pods gives up after this time. The next `helm upgrade` goes on from there.
  updateDeadlineSeconds: 86400
  resources:
    requests: {cpu: 100m, memory: 64Mi}

monitoring:
  # A PodMonitor for the Prometheus operator. Pods have the annotations prometheus.io/* in any case.
  podMonitor: false
  # Labels by which the operator selects it.
  labels: {}

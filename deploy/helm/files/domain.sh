# Writes this pod's failure domain: the label $ZONE_LABEL of its Kubernetes node, or that node's
# name if it has no such label. A pod's own fields do not include the labels of its node.
account=/var/run/secrets/kubernetes.io/serviceaccount
host=$KUBERNETES_SERVICE_HOST
case $host in *:*) host="[$host]" ;; esac
node=$(printf 'Authorization: Bearer %s\n' "$(cat $account/token)" |
    curl --silent --show-error --fail --retry 5 --cacert $account/ca.crt --header @- \
        "https://""$host:$KUBERNETES_SERVICE_PORT/api/v1/nodes/$NODE_NAME?pretty=true")
# Labels come before annotations, and each has a line of its own.
zone=$(printf '%s\n' "$node" | sed -n "s|^ *\"$ZONE_LABEL\": \"\\(.*\\)\",\\{0,1\\}\$|\\1|p" | head -n 1)
[ -n "$zone" ] || echo "$NODE_NAME has no label $ZONE_LABEL, so it is a failure domain of its own"
echo "${zone:-$NODE_NAME}" >/run/mneme-work/domain

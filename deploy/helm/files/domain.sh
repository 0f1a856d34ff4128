# Writes this pod's failure domain: the label $ZONE_LABEL of its Kubernetes node, or that node's
# name if it has no such label. A pod's own fields do not include the labels of its node.
api GET "/api/v1/nodes/$NODE_NAME?pretty=true" --retry 5
[ "$status" = 200 ] || { echo "cannot read the Kubernetes node $NODE_NAME: $(refusal)" >&2; exit 1; }
# Labels come before annotations, and each has a line of its own.
zone=$(sed -n "s|^ *\"$ZONE_LABEL\": \"\\(.*\\)\",\\{0,1\\}\$|\\1|p" $work/answer | head -n 1)
[ -n "$zone" ] || echo "$NODE_NAME has no label $ZONE_LABEL, so it is a failure domain of its own"
echo "${zone:-$NODE_NAME}" >$work/domain

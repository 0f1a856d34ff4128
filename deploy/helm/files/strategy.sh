# Lets StatefulSets of the chart of release 0.3.0 take the strategy OnDelete. Kubernetes has given
# them the field `rollingUpdate`, which OnDelete forbids and a server-side apply cannot remove.
for set in "$NAME-meta" "$NAME-node"; do
    api PATCH "/apis/apps/v1/namespaces/$POD_NAMESPACE/statefulsets/$set" --retry 5 \
        --data '{"spec": {"updateStrategy": {"rollingUpdate": null}}}'
    case $status in 200 | 404) ;; *) echo "cannot change $set: $(refusal)" >&2 && exit 1 ;; esac
done

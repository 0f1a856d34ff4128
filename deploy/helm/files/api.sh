# Calls the API server as the pod's account: api METHOD PATH [options of curl]. It sets $status to
# the HTTP status, or to 000 without an answer, and leaves the answer in the file $work/answer.
work=/run/mneme-work
api() {
    account=/var/run/secrets/kubernetes.io/serviceaccount host=$KUBERNETES_SERVICE_HOST
    case $host in *:*) host="[$host]" ;; esac
    method=$1 url="https://""$host:$KUBERNETES_SERVICE_PORT$2" form=json
    [ "$method" != PATCH ] || form=merge-patch+json
    shift 2
    : >$work/answer
    status=$(printf 'Authorization: Bearer %s\n' "$(cat $account/token)" |
        curl --silent --show-error --max-time 30 --cacert $account/ca.crt --header @- \
            --header "Content-Type: application/$form" --request "$method" \
            --output $work/answer --write-out '%{http_code}' "$@" "$url") || status=000
}

# Prints why the last call has failed.
refusal() {
    echo "HTTP status $status: $(sed -n 's/^  "message": "\(.*\)",$/\1/p' $work/answer)"
}

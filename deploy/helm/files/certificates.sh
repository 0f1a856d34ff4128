# Issues a certificate for each argument SECRET:ROLE:NAME, and stores it in that secret. The
# authority is made once, and kept in the secret $AUTHORITY_SECRET.
account=/var/run/secrets/kubernetes.io/serviceaccount
host=$KUBERNETES_SERVICE_HOST
case $host in *:*) host="[$host]" ;; esac
secrets="https://""$host:$KUBERNETES_SERVICE_PORT/api/v1/namespaces/$POD_NAMESPACE/secrets"
work=/run/mneme-work
printf 'Authorization: Bearer %s\n' "$(cat $account/token)" >$work/header

# Sends the file `secret` with the method $1 to the URL $2, and prints the HTTP status.
send() {
    curl --silent --show-error --retry 5 --cacert $account/ca.crt --header @$work/header \
        --header 'Content-Type: application/json' --request "$1" --data-binary @$work/secret \
        --output $work/answer --write-out '%{http_code}' "$2"
}

fail() {
    echo "secret $1 was not stored: $(cat $work/answer)" >&2
    exit 1
}

# Writes the file `secret`: the secret $1, with the certificate $2, its key $3 and the authority.
describe() {
    cat >$work/secret <<END
{"apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/tls",
 "metadata": {"name": "$1", "labels": {"app.kubernetes.io/instance": "$RELEASE"}},
 "data": {"tls.crt": "$(base64 -w0 "$2")", "tls.key": "$(base64 -w0 "$3")",
          "ca.crt": "$(base64 -w0 "$authority/ca.pem")"}}
END
}

authority=/etc/mneme/authority
if [ ! -e $authority/ca.key ]; then
    authority=$work/authority
    rm -rf $authority
    mneme cert init $authority
    describe "$AUTHORITY_SECRET" $authority/ca.pem $authority/ca.key
    # An authority that exists is never replaced. The job's next pod mounts it.
    [ "$(send POST "$secrets")" = 201 ] || fail "$AUTHORITY_SECRET"
fi

for principal in "$@"; do
    secret=${principal%%:*} name=${principal##*:} role=${principal#*:}
    out=$work/$secret
    mneme cert issue "$name" --role "${role%:*}" --days "$DAYS" --authority $authority --out "$out"
    describe "$secret" "$out/cert.pem" "$out/key.pem"
    status=$(send POST "$secrets")
    [ "$status" != 409 ] || status=$(send PUT "$secrets/$secret")
    case $status in 200 | 201) ;; *) fail "$secret" ;; esac
done

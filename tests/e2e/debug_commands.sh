# Calls that an operator can make by hand, besides those of docs/runbook.md. test_debug_commands.py runs them one by one.
TOKENS=$(curl -s "http://$INGRESS/tokenize" -H "Content-Type: application/json" \
  -d '{"model": "'"$MODEL"'", "prompt": "'"$TEXT"'"}' \
  | python -c 'import json, sys; print(json.load(sys.stdin)["tokens"])')
SALT=$(python -c 'from segue.continuation.tenancy import salt; print(salt("default", bytes.fromhex(input())))' \
  < "$STATE/tenant.secret")
FINGERPRINT=$(grpcurl -plaintext -d '{"name": "'"$MODEL"'"}' "$CATALOG" segue.v1.Catalog/ResolveName \
  | python -c 'import json, sys; print(json.load(sys.stdin)["models"][0]["fingerprint"])')
grpcurl -plaintext "$WORKER" list
grpcurl -plaintext "$CATALOG" list
grpcurl -plaintext "$ROUTER" grpc.health.v1.Health/Check
curl -i "http://$INGRESS/readyz"
buf curl --http2-prior-knowledge --protocol grpc --list-services "http://$WORKER"
buf curl --http2-prior-knowledge --protocol grpc -d '{}' "http://$ROUTER/segue.v1.Router/ListWorkers"
buf curl --http2-prior-knowledge --protocol grpc -d '{}' "http://$CATALOG/segue.v1.Catalog/ListModels"
grpcurl -plaintext "$CATALOG" segue.v1.Catalog/WatchEndpoints
grpcurl -plaintext \
  -d '{"model": "'"$MODEL"'", "tokens": '"$TOKENS"', "max_new_tokens": 16, "tenant_salt": "'"$SALT"'"}' \
  "$ROUTER" segue.v1.Router/Explain
grpcurl -plaintext \
  -d '{"fingerprint": "'"$FINGERPRINT"'", "tenant_salt": "'"$SALT"'", "tokens": '"$TOKENS"'}' \
  "$CATALOG" segue.v1.Catalog/Lookup
LENGTH=$(python -c "print(len($TOKENS))")
grpcurl -plaintext \
  -d '{"request": {"request_id": "manual-1", "tenant": "default", "tenant_salt": "'"$SALT"'", "model": "'"$MODEL"'", "tokens": '"$TOKENS"', "output_start": '"$LENGTH"', "max_new_tokens": 16}}' \
  "$ROUTER" segue.v1.Router/Generate
grpcurl -plaintext -d '{"config": {"close_covered": "false"}}' "$ROUTER" segue.v1.Router/SetPoolPolicy
grpcurl -plaintext "$ROUTER" segue.v1.Router/SwapGeneration
segue top --tunnels --router "$ROUTER" --once

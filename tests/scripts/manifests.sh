# tests/task manifests [BINARY]
#
# Validates the Compose file and the Kubernetes manifests against their schemas, and then runs them in namespaces,
# without a container engine. The default binary is a debug build.
require_root
require python3 unshare:util-linux nsenter:util-linux setpriv:util-linux
require_tool ip
venv=target/manifests-venv
[ -x "$venv/bin/kubernetes-validate" ] || {
  python3 -m venv "$venv" || fail "this task needs Python's venv module. On Debian: apt-get install python3-venv"
  "$venv/bin/pip" install --quiet --disable-pip-version-check check-jsonschema dnspython kubernetes-validate PyYAML
}

step "schemas"
"$venv/bin/check-jsonschema" --builtin-schema vendor.compose-spec dist/container/compose.yaml
"$venv/bin/kubernetes-validate" --strict dist/container/kubernetes*.yaml

[ $# != 0 ] || cargo build
# The PID namespace ends all containers when the script exits.
unshare --net --mount --pid --fork --mount-proc --kill-child \
  "$venv/bin/python" -B tests/scripts/manifests.py "${1:-${CARGO_TARGET_DIR:-target}/debug/serfling}"

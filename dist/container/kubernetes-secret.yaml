# A template for the encryption key. The agent rejects the placeholder. See docs/containers.md.
apiVersion: v1
kind: Secret
metadata:
  name: serfling
stringData:
  secrets.json: '{"encrypt_key": "REPLACE_ME"}'

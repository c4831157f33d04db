# Prometheus reads a node over mutual TLS. The node's settings need:
#
#   [observe]
#   exporter = "10.20.0.10:9476"
#   tls = { ca = "/etc/kvtierd/tls/ca.pem", cert = "/etc/kvtierd/tls/node.pem", key = "/etc/kvtierd/tls/node.key" }
#
# prometheus.pem must be signed by that CA. kvtierd reads renewed files without a restart. It serves 32 clients at once.
# On loopback without TLS it refuses host names other than localhost, against DNS rebinding.
scrape_configs:
  - job_name: kvtierd
    scheme: https
    tls_config: { ca_file: ca.pem, cert_file: prometheus.pem, key_file: prometheus.key, server_name: host-a }
    static_configs: [{ targets: ["10.20.0.10:9476"], labels: { cluster: prod-1 } }]   # the label tells clusters apart

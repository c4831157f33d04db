"""Certificates for a gateway."""

import subprocess


def write_server_certificate(stem):
    """Writes a new self-signed certificate and its key beside ``stem``, and returns their paths."""
    certificate, key = stem.with_suffix(".pem"), stem.with_suffix(".key")
    command = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=localhost"]
    subprocess.run([*command, "-keyout", key, "-out", certificate], check=True, capture_output=True)
    return certificate, key

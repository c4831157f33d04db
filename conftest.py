"""The plugins of all tests; tests/README.md explains them."""

pytest_plugins = ["tests.check.plugin", "tests.support.node_plugin"]

"""What the benchmarks of gateways share: the contenders, and the mocks on both their sides."""

# Stands in for the set_env.sh of the compiler that Triton's kernels need.
export PATH=/usr/local/Ascend/cann-9.0.1/tools/bishengir/bin:$PATH

# Stands in for the set_env.sh of CANN 9.
cann=/usr/local/Ascend/cann-9.0.1
export ASCEND_TOOLKIT_HOME=$cann ASCEND_HOME_PATH=$cann ASCEND_AICPU_PATH=$cann
export ASCEND_OPP_PATH=$cann/opp TOOLCHAIN_HOME=$cann/toolkit
export LD_LIBRARY_PATH=/usr/local/Ascend/driver/lib64/common:/usr/local/Ascend/driver/lib64/driver${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}
export LD_LIBRARY_PATH=$cann/lib64:$cann/lib64/plugin/opskernel:$cann/lib64/plugin/nnengine:$LD_LIBRARY_PATH
export PYTHONPATH=$cann/python/site-packages:$cann/opp/built-in/op_impl/ai_core/tbe${PYTHONPATH:+:$PYTHONPATH}
export PATH=$cann/bin:$cann/tools/ccec_compiler/bin:$PATH

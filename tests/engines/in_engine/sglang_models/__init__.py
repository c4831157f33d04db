"""For SGLANG_EXTERNAL_MODEL_PACKAGE. Without it, each rank imports all of SGLang's models."""

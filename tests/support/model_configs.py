"""The fields of published models' config.json that decide the size of their caches."""

QWEN_3_5_27B = {
    "model_type": "qwen3_5_text",
    "num_hidden_layers": 64,
    "num_attention_heads": 24,
    "num_key_value_heads": 4,
    "linear_num_value_heads": 48,
    "mamba_ssm_dtype": "float32",
}
QWEN_3_5_35B = {"model_type": "qwen3_5_moe_text", "num_key_value_heads": 2, "mamba_ssm_dtype": "float32"}

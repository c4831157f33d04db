"""The names of the relay's metrics and labels. The daemon also reads those of an adopted gateway, so they stay."""

from typing import Final

RESPONSES: Final = "smg_http_responses_total"
RETRIES: Final = "smg_worker_retries_total"
IN_FLIGHT: Final = "smg_admission_inflight"
HEALTH: Final = "smg_worker_health"
DROPPED_LINES: Final = "kvtierd_gateway_dropped_log_lines_total"
CHOOSER: Final = "kvtierd_gateway_chooser"

QUEUE_TIMEOUT: Final = "admission_queue_timeout"  # a value of the label ``error_code``
ID_LABEL: Final = "smg.ai/discovery-id"  # in its list of workers, this has kvtierd's id

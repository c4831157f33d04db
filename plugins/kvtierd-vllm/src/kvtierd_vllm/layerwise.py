RECONNECT_KEYS = {"ock.mmc.client.retry_milliseconds": "4500"}

"""The patterns of names and values that count as secrets.

They are for text that kvtierd cannot take apart, such as an engine's log. What an operator supplies is judged by
``kvtierd.base.secrets.harmless``.

Names are compared as lower-case words with ``-`` between them, and only their end counts: ``DB_PASS`` is ``db-pass``,
``adminApiKey`` is ``admin-api-key``. So ``api_key_file``, ``token_count`` and ``first_pass_seconds`` name no secret.
"""
# ruff: noqa: S105 - names of secrets, and none itself

import functools
import re
from typing import Final

SECRET_NAMES: Final = r"""
    \w*(?:password|passwd|passphrase|passcode|secret|credential|apikey)s?  # PGPASSWORD, clientsecret
  | \w*(?:pass|pwd)                                                        # VAULT_PASS, SSHPASS, MYSQL_PWD
  | (?:user|so|hsm|pkcs-11|card|tpm|token|key)-pin                         # and not cpu_pin
  | \w*token | (?:api|auth|access|refresh|bearer)-tokens                   # HF_TOKEN, and not max_tokens
  | (?:api|app|access|account|admin|auth|client|encryption|license|master|private|secret|service|session|shared
      |signing|ssh|storage)-keys?
  | (?:access-key|secret)-id
  | [as]k | psk | jwt | (?:github|gitlab|devops|ext)-pat                   # OBS_AK, OBS_SK: of Huawei Cloud
  | (?:http|basic|redis|rediscli|proxy|npm|registry)-auth
  | authorization | cookies? | signature | sig                             # in HTTP headers and signed addresses
"""
SECRET_AS_WRITTEN: Final = r"[A-Z0-9_]+_KEY|--[\w-]+[_-]key"
"""OPENAI_KEY, --openai-key: variables and options. In other names, "key" usually means a cache key."""

ORDINARY_NAMES: Final = r"""
    (?:by|com|encom|sur|tres|over|under|low|high|band|multi|single|one|two|sub)pass
  | (?:first|second|last|next|one|two|single|multi|all|per|num|forward|backward|fusion|graph|fx|compiler?|optimi[sz]ation
      |optimizer|inductor|lowering|rewrite|pattern|prefill|decode|warmup|dummy|test|proxy)-pass
  | (?:bos|eos|eot|pad|unk|sep|cls|mask|stop|special|start|end|image|video|audio|text|tool|think|first|last|next|new|per
      |inter|input|output|prompt|draft|cached|full|total|running)-token
  | (?:public|cache|kv|block|hash|prefix|index|lookup|object|primary|foreign|partition|routing|sort|tls|ssl|server)-key
"""
"""Exceptions: harmless names that end like the name of a secret."""

SPACED_NAMES: Final = r"authorization | cookies?"
"""Their values are several words, without quotes."""

HARMLESS_VALUES: Final = r"""
    true | false | null | none | yes | no | on | off
  | \*\*\* | <secret>                      # our mask, and the place of a secret in a planned file
  | v?\d{1,4}(?:\.\d{1,4}){1,3}(?:(?:a|b|rc|\.?post|\.?dev)\d{1,3})?  # a version: tiktoken==0.14.0
"""
COUNTED_NAMES: Final = r"[a-z0-9_.-]*token"
COUNTS: Final = r"\d{1,7}(?:[.,]\d{1,3}){0,3}(?:%|[mun]?s)?"
"""``token=5`` is a count; ``HF_TOKEN=5`` and ``password=12345`` are none."""
DIRECTORY_NAMES: Final = frozenset({"pwd", "oldpwd"})
"""``PWD=/root`` is a working directory. Any other path is shown only if its name ends in ``file`` or the like."""

SECRET_FORMS: Final = (
    # A private key in PEM form, up to its END line or the end of the text.
    r"-----BEGIN[ ](?P<what>[A-Z ]*PRIVATE[ ]KEY(?:[ ]BLOCK)?)-----(?P<secret>(?s:.*?))(?:-----END[ ](?P=what)-----|\Z)",
    # Bearer SECRET, Basic SECRET
    r"\b(?i:Bearer|Basic)[ \t]+(?P<secret>[A-Za-z0-9._~+/=-]{6,})",
    r"""(?i:(?<![a-z0-9+.-])[a-z][a-z0-9+.-]{0,20}+)://[^/\s:"']*+:
        (?!\d{1,5}/)(?P<secret>[^\s"]{1,500})@  # http://user:SECRET@host, up to the last @; not http://host:80/a@b""",
    r"""(?i:\bhttps?)://(?P<secret>[^/\s:@"']{16,}+)@  # https://SECRET@host""",
    # sshpass -p SECRET, curl ... -u SECRET, mysql ... -pSECRET, docker login ... -p SECRET
    r"""\b(?:sshpass[ \t]+-p | curl[ \t](?:[^\n]{0,200}?[ \t])?(?:-u|--user) | mysql\w*+[ \t](?:[^\n]{0,200}?[ \t])?-p(?=\S)
          | (?:docker|podman)[ \t]login[ \t](?:[^\n]{0,200}?[ \t])?-p)
        [ \t]*+(?P<secret>[^\s"']++|"[^"\n]*+"|'[^'\n]*+')""",
    r"""\b(?P<secret>
        hf_[A-Za-z0-9]{16,}                          # Hugging Face
      | ms-[0-9a-f]{8}-[0-9a-f-]{20,}                # ModelScope
      | sk-[A-Za-z0-9_-]{16,}                        # OpenAI and compatible services
      | gh[pousr]_[A-Za-z0-9]{20,} | github_pat_[A-Za-z0-9_]{20,} | glpat-[A-Za-z0-9_-]{16,}
      | (?:AKIA|ASIA)[A-Z0-9]{16} | LTAI[A-Za-z0-9]{12,} | AIza[A-Za-z0-9_-]{30,}  # AWS, Alibaba Cloud, Google
      | hv[sb]\.[A-Za-z0-9_-]{20,}                   # Vault
      | nvapi-[A-Za-z0-9_-]{20,} | xox[abprs]-[A-Za-z0-9-]{10,}
      | eyJ[A-Za-z0-9_-]{8,}\.[A-Za-z0-9_-]{8,}\.[A-Za-z0-9_-]*  # JSON web tokens
    )""",
)
"""Secrets recognised by their format, whatever their name; the group ``secret`` is masked."""


def _compile_name_suffix(pattern: str) -> re.Pattern[str]:
    """Compiles a pattern that matches the last words of a name, before suffixes such as ``-2`` or ``-value``."""
    # API_KEY_2 and DB_PASSWORD_B64 are what API_KEY and DB_PASSWORD are.
    more = r"(?:-(?:\d+|b|base|value|hash|raw|plain|old|new))*"
    return re.compile(rf"(?:^|-)(?:{pattern}){more}$", re.VERBOSE)


_SECRET: Final = _compile_name_suffix(SECRET_NAMES)
_ORDINARY: Final = _compile_name_suffix(ORDINARY_NAMES)
_SPACED: Final = _compile_name_suffix(SPACED_NAMES)
_AS_WRITTEN: Final = re.compile(SECRET_AS_WRITTEN)
_COUNTED: Final = re.compile(COUNTED_NAMES)
_COUNT: Final = re.compile(COUNTS)
_HARMLESS: Final = re.compile(HARMLESS_VALUES, re.IGNORECASE | re.VERBOSE)
# Splits "HTTPApiKey2" into "HTTP", "Api", "Key" and "2".
_WORD: Final = re.compile(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+|\d+")


def is_secret_name(name: str) -> bool:
    """Returns whether the value of this field, variable, option or header is a secret."""
    # Only the end of a name counts. Cutting it bounds the matching time and the size of the cache.
    return _is_secret_name_cached(name[-100:])


@functools.lru_cache(maxsize=4096)
def _is_secret_name_cached(name: str) -> bool:
    words = to_kebab_case(name)
    if _ORDINARY.search(words):
        return False
    return _SECRET.search(words) is not None or _AS_WRITTEN.fullmatch(name) is not None


def to_kebab_case(name: str) -> str:
    """Returns the name as lower-case words with ``-`` between them."""
    return "-".join(_WORD.findall(name)).lower()


def has_multiword_value(name: str) -> bool:
    """Returns whether the name's value is several words without quotes, as for ``Authorization``."""
    return _SPACED.search(to_kebab_case(name)) is not None


def is_no_secret(name: str, value: str) -> bool:
    """Returns whether the value is no secret despite its name: empty, a boolean, a version, a count or the like."""
    if not value or _HARMLESS.fullmatch(value):
        return True
    if _COUNTED.fullmatch(name) and _COUNT.fullmatch(value):
        return True
    return value.startswith("/") and to_kebab_case(name) in DIRECTORY_NAMES

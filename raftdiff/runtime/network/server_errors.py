"""Read what the body of an error says beyond its HTTP status."""

from __future__ import annotations

import json
import re
from contextlib import suppress

from pydantic import BaseModel, Field

RATE_LIMIT_STATUS = 429
PAYMENT_REQUIRED_STATUS = 402  # OpenRouter's, for an account without credit
# OpenAI's codes and types for an account that is empty, or at a limit of its spending or usage
NO_QUOTA = re.compile(r"insufficient_quota|credit_balance_exhausted|billing_\w+|\w+_limit_(exceeded|reached)")
PASSING_LIMIT = re.compile(r"rate_|concurren|context|token|request")  # per minute, or for one request
DAILY_QUOTA = "PerDay"  # in the ids of Gemini's quotas, such as GenerateRequestsPerDayPerProjectPerModel


class _Violation(BaseModel):
    quota_id: str = Field("", alias="quotaId")


class _Detail(BaseModel):
    """A `google.rpc.RetryInfo` or a `google.rpc.QuotaFailure`."""

    retry_delay: str = Field("", alias="retryDelay")
    violations: list[_Violation] = []


class ServerError(BaseModel):
    """The field `error` of a response."""

    code: int | str | None = None
    type: int | str | None = None
    details: list[_Detail] = []

    @property
    def status(self) -> int | None:
        """The HTTP status that the code stands for, if any."""
        return self.code if isinstance(self.code, int) and 400 <= self.code < 600 else None

    @property
    def delay_s(self) -> float:
        """The number of seconds that the server asks to wait before a retry."""
        return max((parse_seconds(detail.retry_delay.removesuffix("s")) for detail in self.details), default=0.0)

    @property
    def is_out_of_quota(self) -> bool:
        """Whether the limit that was reached outlasts any retry."""
        quota_ids = [violation.quota_id for detail in self.details for violation in detail.violations]
        names = [str(self.code), str(self.type)]
        is_exhausted = any(NO_QUOTA.fullmatch(name) and not PASSING_LIMIT.search(name) for name in names)
        return is_exhausted or any(DAILY_QUOTA in quota_id for quota_id in quota_ids)


def read_server_error(body: bytes) -> ServerError | None:
    """Return the error in the body of a response, or None if it has none in the form of OpenAI's or Google's API."""
    with suppress(ValueError, LookupError, TypeError, RecursionError):
        response = json.loads(body)
        if isinstance(response, list):  # Gemini's
            response = response[0]
        return ServerError.model_validate(response["error"])
    return None


def parse_seconds(text: str) -> float:
    """Convert a number of seconds such as `1.5`. Any other text, such as a date, gives 0."""
    return float(text) if text.replace(".", "", 1).isdecimal() else 0.0

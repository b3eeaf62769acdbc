"""The causes of a failed download get their own advice, however a library has wrapped them."""

from __future__ import annotations

import pytest
from huggingface_hub.errors import GatedRepoError, HfHubHTTPError, RepositoryNotFoundError, RevisionNotFoundError
from huggingface_hub.utils import httpx

from raftdiff.core.errors import WeightsError
from raftdiff.runtime.network.downloads import check_download

RESPONSE = httpx.Response(429, request=httpx.Request("GET", "https://example.com"))


@pytest.mark.parametrize(
    ("cause", "advice"),
    [
        (GatedRepoError("", response=RESPONSE), "accept its license at https://huggingface.co/me/model"),
        (RepositoryNotFoundError("", response=RESPONSE), "no such model"),
        (RevisionNotFoundError("", response=RESPONSE), "no such revision"),
        (httpx.ConnectError(""), "check the network"),
        (HfHubHTTPError("", response=RESPONSE), "rate limit"),
    ],
)
def test_wrapped_cause_decides_the_advice(cause, advice):
    error = OSError("pytorch_model.bin is missing")
    error.__cause__ = cause
    with pytest.raises(WeightsError, match=advice):
        check_download(error, "me/model")

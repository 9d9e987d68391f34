"""Exceptions of this package. All of them are a `LeaseError`."""

from collections.abc import Collection, Mapping
from typing import Any, Self, TypeGuard


class LeaseError(Exception):
    """A lease cannot be created or kept."""

    def __reduce__(self) -> tuple[Any, ...]:
        # By default, pickle calls the constructor with the message alone.
        return _restore, (type(self), self.args), self.__dict__


def _restore(kind: type[LeaseError], args: tuple[Any, ...]) -> LeaseError:
    error = kind.__new__(kind, *args)
    # An OSError leaves this to its constructor.
    error.args = args
    return error


class ConfigurationError(LeaseError):
    """It is unknown how to reach the API server, or the kubeconfig or a setting cannot be used."""


class ApiUnreachable(LeaseError):
    """The API server did not answer."""


class ApiError(LeaseError):
    """The API server refused a request."""

    def __init__(
        self,
        status: int,
        reason: str,
        message: str,
        *,
        causes: Mapping[str, str] | None = None,
        fields: Collection[str] = (),
        retry_after: float = 0.0,
        object_name: str = "",
    ) -> None:
        super().__init__(message)
        #: HTTP status code.
        self.status = status
        #: For programs, such as `Forbidden`.
        self.reason = reason
        #: The causes by their reasons, such as `{"AtCapacity": "3 proxies: every slot is taken"}` or `QuotaExceeded`.
        self.causes = dict(causes or {})
        #: The fields of the lease that the server has refused, such as `spec.target`.
        self.fields = frozenset(fields)
        #: Seconds after which another attempt may succeed, or 0 if the server has not said so.
        self.retry_after = retry_after
        #: The name of the object that the refusal is about, or an empty string.
        self.object_name = object_name


class UnusableUrl(ApiError):
    """No lease can have the host of a URL as its target. Each adapter mixes in its library's error for a bad URL."""

    @classmethod
    def of(cls, refusal: ApiError) -> Self:
        return cls(refusal.status, refusal.reason, str(refusal), causes=refusal.causes, fields=refusal.fields)

    @staticmethod
    def is_cause_of(error: BaseException) -> TypeGuard[ApiError]:
        return isinstance(error, ApiError) and "spec.target" in error.fields


class NoProxyAvailable(ApiError):
    """No proxy is free that the lease may use."""

    def __init__(self, message: str, causes: Mapping[str, str], retry_after: float) -> None:
        super().__init__(409, "NoProxyAvailable", message, causes=causes, retry_after=retry_after)


class PageRefused(LeaseError):
    """The last attempt got a known block page, or a ban page whose status code is not an error, such as a captcha."""

    def __init__(self, url: str, status: int, block: str | None = None) -> None:
        named = f" ({block})" if block else ""
        super().__init__(f"{url} was refused with status {status}{named}, and cannot be retried any further")
        self.url = url
        self.status = status
        #: The name of the block, such as `aws-waf`. It is None if the user's rule or status codes have decided.
        self.block = block

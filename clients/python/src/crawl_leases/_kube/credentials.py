"""Who we are to the API server: tokens, client certificates and impersonation."""

import base64
import math
import re
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import quote

from ..errors import ConfigurationError
from .exec_plugin import ExecPlugin
from .kubeconfig import Section

#: The characters that would end a header, or make it invalid.
CONTROL_CHARACTERS = re.compile(r"[\x00-\x1f\x7f]")


@dataclass
class Credentials:
    """The credentials of one user. Files and plugins are asked repeatedly, because what they give expires."""

    #: The token. With `file`, the last one that could be read.
    text: str | None = field(default=None, repr=False)
    file: Path | None = None
    plugin: ExecPlugin | None = None
    #: `user:password`.
    basic: str | None = field(default=None, repr=False)
    #: The user of the kubeconfig, if it has a client certificate.
    certificate_of: Section | None = None

    @classmethod
    def of(cls, user: Section, cluster: Section) -> "Credentials":
        if user.values.get("auth-provider") is not None:
            raise user.error("auth-provider", "is not supported: use an exec plugin, such as kubelogin")
        found = cls(text=user.get("token", str) or None, file=user.path("tokenFile"))
        if username := user.get("username", str):
            if found.text or found.file:
                raise user.error("username", "cannot be used with token or tokenFile: remove one")
            found.basic = f"{username}:{user.get('password', str)}"
        elif user.get("password", str):
            raise user.error("password", "needs username")
        if user.data("client-certificate"):
            if not user.data("client-key"):
                raise user.error("client-key", "or client-key-data is required with a client certificate")
            found.certificate_of = user
        # kubectl runs the plugin only if there are no other credentials.
        has_credentials = found != cls()
        if user.values.get("exec") is not None and not has_credentials:
            found.plugin = ExecPlugin.of(user.section("exec"), cluster)
        return found

    async def token(self) -> str | None:
        if self.plugin is not None:
            return await self.plugin.token()
        if self.file is not None:
            problem = "it is empty"
            try:
                self.text = self.file.read_text(errors="replace").strip() or self.text
            except OSError as error:
                problem = str(error.strerror)
            if not self.text:
                raise ConfigurationError(f"the tokenFile cannot be used: {problem}")
        return self.text

    async def authorization(self) -> str | None:
        """Returns the value of the header Authorization, if there is one."""
        if self.basic:
            return f"Basic {base64.b64encode(self.basic.encode()).decode()}"
        token = await self.token()
        if token and CONTROL_CHARACTERS.search(token):
            raise ConfigurationError("the token for the API server has a line break or another control character")
        return f"Bearer {token}" if token else None

    def certificate(self) -> bytes:
        """The client certificate and its key in PEM, if any. Call `authorization` first, which runs the plugin."""
        if user := self.certificate_of:
            return user.data("client-certificate") + b"\n" + user.data("client-key")
        return self.plugin.certificate if self.plugin else b""

    def renew(self, authorized_at: float = math.inf) -> None:
        """Makes the plugin run again, because the credentials that a request got at `authorized_at` were refused."""
        if self.plugin is not None:
            self.plugin.forget(authorized_at)


def impersonation(user: Section) -> list[tuple[str, str]]:
    """The headers for `as`, `as-uid`, `as-groups` and `as-user-extra`."""
    name = user.get("as", str)
    uid = user.get("as-uid", str)
    extra = user.section("as-user-extra")
    headers = {
        "as": [("Impersonate-User", name)] if name else [],
        "as-uid": [("Impersonate-Uid", uid)] if uid else [],
        "as-groups": [("Impersonate-Group", group) for group in user.items("as-groups", str)],
        "as-user-extra": [
            (f"Impersonate-Extra-{quote(str(key), safe='')}", value)
            for key in extra.values
            for value in extra.items(key, str)
        ],
    }
    for key, pairs in headers.items():
        if pairs and not name.strip():
            raise user.error(key, "needs a user to impersonate: name one in `as`")
        if any(CONTROL_CHARACTERS.search(value) for _, value in pairs):
            raise user.error(key, "has a line break or another control character")
    return [pair for pairs in headers.values() for pair in pairs]

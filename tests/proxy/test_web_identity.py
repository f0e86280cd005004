"""`auth.aws` assumes a role at a mock of STS. `peers/test_s3.py` has a real server verify the signatures."""

import time
from urllib.parse import parse_qs

from api import call, until


def test_keys_are_renewed_with_the_rotated_token(start, own_api, tmp_path):
    def assume(request):
        [token] = parse_qs(request.body.decode())["WebIdentityToken"]
        if token == "revoked":
            return 404, {}, b"<Error><Code>InvalidIdentityToken</Code><Message>revoked</Message></Error>"
        expiry = time.strftime("%Y-%m-%dT%H:%M:%S.000Z", time.gmtime(time.time() + 6))
        fields = {"AccessKeyId": "ASIA", "SecretAccessKey": "key", "SessionToken": f"for {token}", "Expiration": expiry}
        return 200, {}, "".join(f"<{name}>{text}</{name}>" for name, text in fields.items()).encode()

    def rotate(token):
        (tmp_path / "new").write_text(f"{token}\n")
        (tmp_path / "new").replace(tmp_path / "token")

    rotate("first")
    own_api.routes["/sts"] = assume
    own_api.routes["/a"] = lambda it: (200, {"Cache-Control": "no-store"}, it.headers["X-Amz-Security-Token"].encode())
    aws = {"region": "eu-west-1", "role_arn": "arn:role", "sts_url": f"{own_api.url}/sts"}
    [node] = start({"url": own_api.url, "auth": {"aws": aws | {"web_identity_token_file": str(tmp_path / "token")}}})
    assert call(node.proxy_port, "/a").body == b"for first"
    assert "/eu-west-1/s3/aws4_request" in own_api.seen("/a")[0].headers["Authorization"]
    rotate("second")
    until(lambda: call(node.proxy_port, "/a").body == b"for second")
    rotate("revoked")
    until(lambda: call(node.proxy_port, "/a").status == 502)
    until(lambda: "InvalidIdentityToken" in node.log.read_text())
    assert "revoked" not in node.log.read_text()
    assert len(own_api.seen("/sts")) < len(own_api.seen("/a"))

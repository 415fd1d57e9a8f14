"""A stand-in for a schema registry, with TLS and a login. It returns what was registered, and checks nothing."""

import base64
import json
import ssl
import threading
import uuid
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import unquote, urlsplit

from google.protobuf.descriptor_pb2 import FileDescriptorProto

from . import output_of

LOGIN = "ann:se/cret"


class RecordingRegistry:
    """Serves `url` to all, and `private_url` with TLS to `LOGIN`. `protos` is the folder of all Protobuf files."""

    def __init__(self, protos, folder):
        self.protos, self.schemas, self.subjects = protos, [], {}
        self.authority = make_certificates(folder)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(folder / "registry.pem", folder / "registry.key")
        self.url = f"http://127.0.0.1:{self.serve(None)}"
        self.private_url = f"https://{LOGIN}@127.0.0.1:{self.serve(context)}"

    def serve(self, tls):
        server = ThreadingHTTPServer(("127.0.0.1", 0), RegistryHandler)
        server.registry, server.needs_login = self, bool(tls)
        if tls:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        return server.server_port

    def register(self, subject, schema):
        if schema.get("schemaType") == "PROTOBUF":
            # Clients send a descriptor, and a real registry answers with text.
            name = FileDescriptorProto.FromString(base64.b64decode(schema["schema"])).name
            schema["schema"] = (self.protos / name).read_text()
        schema |= {"id": len(self.schemas) + 1, "guid": str(uuid.uuid4()), "subject": subject, "version": 1}
        self.schemas.append(schema)
        return self.subjects.setdefault(subject, schema)

    def answer(self, path, body):
        match path:
            case ["subjects", subject, "versions"] if body:
                return self.register(subject, body)
            case ["subjects", subject, *_]:
                return self.subjects.get(subject)
            case ["schemas", kind, name]:
                return next((it for it in self.schemas if str(it[kind.removesuffix("s")]) == name), None)
        return None


class RegistryHandler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.answer(None)

    def do_POST(self):
        self.answer(json.loads(self.rfile.read(int(self.headers["content-length"]))))

    def answer(self, body):
        path = [unquote(it) for it in urlsplit(self.path).path.split("/")[1:]]
        has_login = self.headers["authorization"] == f"Basic {base64.b64encode(LOGIN.encode()).decode()}"
        found = self.server.registry.answer(path, body)
        status = 401 if self.server.needs_login and not has_login else 200 if found else 404

        text = json.dumps(found if status == 200 else {"error_code": status * 100 + 1, "message": "refused"}).encode()
        self.send_response(status)
        self.send_header("content-length", str(len(text)))
        self.end_headers()
        self.wfile.write(text)

    def log_message(self, *_):
        pass


def make_certificates(folder):
    """Returns the path of the authority that has signed `registry.pem`."""

    def make(name, *flags):
        request = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", f"/CN={name}"]
        output_of([*request, "-keyout", f"{name}.key", "-out", f"{name}.pem", *flags], cwd=folder)

    make("authority")
    extensions = ["-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=CA:FALSE"]
    make("registry", "-CA", "authority.pem", "-CAkey", "authority.key", *extensions)
    return folder / "authority.pem"

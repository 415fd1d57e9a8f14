"""Five clients log in with each mechanism, also over TLS without a certificate, and report refusals.

Kafka's tools manage users, ACLs and quotas.

kafka_logins.py MILONGA JAR_FOLDER FRANZ_PROGRAM
"""

import contextlib
import http.server
import io
import json
import logging
import os
import re
import ssl
import subprocess
import sys
import threading
import time
from pathlib import Path

import confluent_kafka
import jwt
import kafka as kafka_python
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from kafka.net.sasl.oauth import AbstractTokenProvider

from harness import wait_until
from harness.cluster import Cluster, scratch_folder
from harness.java_tools import Tools
from harness.kafka import Kafka, check_delivery, flush

MECHANISMS = ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512", "OAUTHBEARER"]
PASSWORD = "correct-horse"
FAILED, FORBIDDEN = "(?i)authentication.?failed", "(?i)topic.?authorization|authorized to access topics"
SESSION_SECONDS = 5


class Issuer(http.server.BaseHTTPRequestHandler):
    """Publishes a key for each algorithm over HTTPS, and signs tokens with them."""

    keys = dict.fromkeys(["RS256", "RS384", "RS512", "PS256", "PS384", "PS512"], rsa.generate_private_key(65537, 2048))
    keys |= {"ES384": ec.generate_private_key(ec.SECP384R1()), "EdDSA": ed25519.Ed25519PrivateKey.generate()}

    def do_GET(self):
        public = {
            name: jwt.get_algorithm_by_name(name).to_jwk(key.public_key(), as_dict=True)
            for name, key in self.keys.items()
        }
        body = json.dumps({"keys": [key | {"kid": name} for name, key in public.items()]}).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    @classmethod
    def start(cls, folder):
        """Returns the URL of the keys. Processes that start later trust its certificate."""
        request = "req -x509 -newkey rsa:2048 -nodes -keyout issuer.key -out issuer.pem -subj /CN=issuer"
        request += " -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"
        subprocess.run(["openssl", *request.split()], cwd=folder, check=True, capture_output=True)
        os.environ |= {"SSL_CERT_FILE": str(folder / "issuer.pem"), "NO_PROXY": "127.0.0.1"}
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(folder / "issuer.pem", folder / "issuer.key")
        server = http.server.HTTPServer(("127.0.0.1", 0), cls)
        server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        return f"https://127.0.0.1:{server.server_port}/keys"

    @classmethod
    def token(cls, user, audience="milonga", algorithm="RS256"):
        now = int(time.time())
        claims = {"iss": "issuer", "aud": audience, "sub": user, "iat": now, "exp": now + 3600}
        return jwt.encode(claims, cls.keys[algorithm], algorithm, {"kid": algorithm})


def authority():
    """Returns the file by which clients trust the front end, if that has TLS."""
    return str(issuer_folder / "issuer.pem") if "--tls-cert" in front_end.flags else ""


def protocol():
    return "SASL_SSL" if authority() else "SASL_PLAINTEXT"


def java_login(mechanism, user, secret):
    """Returns the flag with which Kafka's tools log in."""
    settings = {"security.protocol": protocol(), "sasl.mechanism": mechanism}
    if authority():
        settings |= {"ssl.truststore.type": "PEM", "ssl.truststore.location": authority()}
    package = "org.apache.kafka.common.security"
    if mechanism == "OAUTHBEARER":
        token_file.write_text(secret)
        settings["sasl.jaas.config"] = f"{package}.oauthbearer.OAuthBearerLoginModule required;"
        settings["sasl.login.callback.handler.class"] = f"{package}.oauthbearer.OAuthBearerLoginCallbackHandler"
        settings["sasl.oauthbearer.token.endpoint.url"] = token_file.as_uri()
    else:
        module = "plain.Plain" if mechanism == "PLAIN" else "scram.Scram"
        settings["sasl.jaas.config"] = f'{package}.{module}LoginModule required username="{user}" password="{secret}";'
    file = cluster.home / f"{user}.properties"
    file.write_text("".join(f"{name}={value}\n" for name, value in settings.items()))
    return f"--command-config {file}"


def librdkafka_login(mechanism, user, secret):
    settings = {"bootstrap.servers": front_end.address, "security.protocol": protocol(), "sasl.mechanism": mechanism}
    if authority():
        settings["ssl.ca.location"] = authority()
    if mechanism == "OAUTHBEARER":
        return settings | {"oauth_cb": lambda _: (secret, time.time() + 3600)}
    return settings | {"sasl.username": user, "sasl.password": secret}


def java(mechanism, user, secret, topic):
    arguments = f"--topic {topic} --num-records 1 --record-size 9 --throughput -1 {java_login(mechanism, user, secret)}"
    output = tools.run("ProducerPerformance", arguments, fails=None)
    return "written" if "1 records sent" in output and "Exception" not in output else output


def librdkafka(mechanism, user, secret, topic):
    outcomes = []
    settings = {"error_cb": outcomes.append, "log_level": 0}
    producer = confluent_kafka.Producer(librdkafka_login(mechanism, user, secret) | settings)
    producer.produce(topic, "librdkafka", on_delivery=lambda error, _: outcomes.append(error or "written"))
    wait_until(lambda: producer.poll(0.1) and outcomes, 60, "an outcome")
    return str(outcomes[0])


def python(mechanism, user, secret, topic):
    class Tokens(AbstractTokenProvider):
        def token(self):
            return secret

    settings = {"bootstrap_servers": front_end.address, "security_protocol": protocol(), "sasl_mechanism": mechanism}
    settings |= {"sasl_plain_username": user, "sasl_plain_password": secret, "sasl_oauth_token_provider": Tokens()}
    # It repeats a failed login until its time is over, and only logs the reason.
    log = io.StringIO()
    logging.getLogger("kafka").handlers = [logging.StreamHandler(log)]
    try:
        with kafka_python.KafkaProducer(
            bootstrap_timeout_ms=5000, ssl_cafile=authority() or None, **settings
        ) as producer:
            producer.send(topic, b"kafka-python").get(60)
    except kafka_python.errors.KafkaError as error:
        return repr(error) + log.getvalue()
    return "written"


def franz_go(*arguments):
    return subprocess.check_output([sys.argv[3], front_end.address, *arguments, authority()], text=True, timeout=90)


def kafkajs(*arguments):
    script = Path(__file__).with_suffix("") / "kafkajs.js"
    return subprocess.check_output(["node", script, front_end.address, *arguments, authority()], text=True, timeout=90)


def expect(pattern, client, mechanism, secret, topic="app.logins"):
    outcome = client(mechanism, "app", secret, topic)
    assert re.search(pattern, outcome), f"{client.__name__} with {mechanism}: {outcome}"


def manage(tool, arguments, *patterns, user="admin", fails=False):
    return tools.run(tool, f"{arguments} {java_login('SCRAM-SHA-512', user, PASSWORD)}", *patterns, fails=fails)


def create_user():
    for topic in "app.logins", "app.sessions", "other":
        manage("TopicCommand", f"--create --topic {topic}")
    for mechanism in MECHANISMS[1:3]:
        manage("ConfigCommand", f"--alter --user app --add-config {mechanism}=[password={PASSWORD}]", "Completed")
    manage("ConfigCommand", "--describe --entity-type users", "'app' are SCRAM-SHA-256=iterations=4096, SCRAM-SHA-512")
    resources = "--topic app. --group app. --transactional-id app. --resource-pattern-type prefixed"
    manage("AclCommand", f"--add --allow-principal User:app --producer --consumer {resources}")
    manage("AclCommand", "--list --topic app.logins --resource-pattern-type match", "User:app, host=., operation=WRITE")
    manage("AclCommand", "--list", "ClusterAuthorizationException", user="app", fails=True)
    assert manage("TopicCommand", "--list", user="app").split() == ["app.logins", "app.sessions"]
    assert "app.*" in cluster.run("user", "list")


def logins(earlier_runs=0):
    for client in java, librdkafka, franz_go, kafkajs, python:
        for mechanism in MECHANISMS:
            is_token = mechanism == "OAUTHBEARER"
            expect("^written", client, mechanism, Issuer.token("app") if is_token else PASSWORD)
            expect(FAILED, client, mechanism, Issuer.token("app", audience="other") if is_token else "wrong")
        expect(FORBIDDEN, client, "PLAIN", PASSWORD, topic="other")
        print(client.__name__, "logs in with", protocol(), flush=True)
    records = Kafka(front_end, settings=librdkafka_login("PLAIN", "app", PASSWORD)).read(
        "app.logins", 1, {"group.id": "app.r"}
    )
    assert len(list(records)) == 5 * len(MECHANISMS) * (earlier_runs + 1)


def logins_over_tls():
    """The port shows the issuer's certificate. All later steps use TLS, too."""
    front_end.restart("--tls-cert", issuer_folder / "issuer.pem", "--tls-key", issuer_folder / "issuer.key")
    logins(earlier_runs=1)


def algorithms():
    for algorithm in Issuer.keys:
        token, other = (Issuer.token(user, algorithm=algorithm) for user in ("app", "other"))
        expect("^written", franz_go, "OAUTHBEARER", token)
        expect(FAILED, franz_go, "OAUTHBEARER", ".".join(token.split(".")[:2] + other.split(".")[2:]))


def key_rotation():
    old = Issuer.token("app")
    Issuer.keys = {"ES256": ec.generate_private_key(ec.SECP256R1())}
    new = Issuer.token("app", algorithm="ES256")
    wait_until(lambda: "written" in franz_go("OAUTHBEARER", "app", new, "app.logins"), 60, "the new key")
    expect(FAILED, franz_go, "OAUTHBEARER", old)


def sessions():
    """Java's transactions outlast two sessions. librdkafka adds one, and reads them all in a group."""
    count = 25 * SESSION_SECONDS
    load = f"--topic app.sessions --num-records {count} --record-size 9 --throughput 10 --transactional-id app.java"
    renewed = r"successful-reauthentication-total\S*\s*: [1-9]"
    manage("ProducerPerformance", f"{load} --print-metrics", renewed, user="app")
    kafka = Kafka(front_end, settings=librdkafka_login("SCRAM-SHA-256", "app", PASSWORD))
    producer = kafka.transactional_producer("app.librdkafka")
    producer.begin_transaction()
    producer.produce("app.sessions", "last", on_delivery=check_delivery)
    flush(producer)
    producer.commit_transaction(60)
    consumer = kafka.consumer({"group.id": "app.g", "group.protocol": "consumer", "auto.offset.reset": "earliest"})
    consumer.subscribe(["^(app.sessions|other)"])
    assert [record.error() for record in consumer.consume(count + 1, 60)] == [None] * (count + 1)
    consumer.commit(asynchronous=False)
    consumer.close()


def quotas():
    manage("ConfigCommand", "--alter --user app --add-config producer_byte_rate=10000", "Completed")
    manage("ConfigCommand", "--describe --user app", "producer_byte_rate=10000")
    load = "--topic app.sessions --num-records 1 --record-size 30000 --throughput -1 --print-metrics"
    manage("ProducerPerformance", load, r"produce-throttle-time-max\S*\s*: 2\d\d\d", user="app")
    manage("ConfigCommand", "--alter --user app --delete-config producer_byte_rate", "Completed")
    manage("ConfigCommand", "--alter --client c --add-config producer_byte_rate=1", "only users", fails=True)


def revocation():
    manage("AclCommand", "--remove --force --topic app. --resource-pattern-type prefixed")
    expect(FORBIDDEN, librdkafka, "PLAIN", PASSWORD)
    manage("ConfigCommand", "--alter --user app --delete-config SCRAM-SHA-256,SCRAM-SHA-512", "Completed")
    expect(FAILED, librdkafka, "PLAIN", PASSWORD)


with contextlib.ExitStack() as stack:
    issuer_folder = stack.enter_context(scratch_folder("issuer"))
    options = [f"oauth-jwks={Issuer.start(issuer_folder)}", "oauth-issuer=issuer", "oauth-audience=milonga"]
    options += ["require-login", f"reauthenticate-after={SESSION_SECONDS}s"]

    cluster = stack.enter_context(Cluster(sys.argv[1], machines=1, kafka=1))
    cluster.attempt("user", "add", "admin", "--password-stdin", stdin=PASSWORD).check_returncode()
    cluster.run("user", "grant", "admin", "admin")
    [front_end] = cluster.front_ends
    prefix = "--" if cluster.is_separate else "--kafka-option="
    front_end.restart("--log", "debug", *(prefix + option for option in options))

    token_file = cluster.home / "token"
    allowed = [
        f"-Dorg.apache.kafka.sasl.oauthbearer.allowed.{it}"
        for it in (f"urls={token_file.as_uri()}", f"files={token_file}")
    ]
    tools = Tools(sys.argv[2], front_end.address, *allowed)
    for step in create_user, logins, logins_over_tls, algorithms, key_rotation, sessions, quotas, revocation:
        step()
    tools.java.stdin.close()
    log = (cluster.home / f"{front_end.name}.log").read_text()
    assert "log in" in log and "it has another audience" in log
    # All tokens begin alike.
    assert PASSWORD not in log and "eyJ" not in log

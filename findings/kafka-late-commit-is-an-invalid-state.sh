#!/usr/bin/env bash
# A commit that reaches Kafka after its transaction has timed out is reported as a mistake of the program: an invalid state. Kafka Streams
# recovers from a fenced producer, but shuts down at this error. It takes only a broker that falls silent during a commit, since Streams'
# transactions time out after 10 seconds, and a request is repeated after 30. Kafka's tracker has it as KAFKA-20785.
#
# Seen with Apache Kafka 4.4.0 and its client for Java, with transactions v2:
#   commit after the timeout: InvalidTxnStateException
set -euo pipefail

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
cat >pom.xml <<'POM'
<project>
  <modelVersion>4.0.0</modelVersion><groupId>finding</groupId><artifactId>finding</artifactId><version>1</version>
  <dependencies>
    <dependency><groupId>org.apache.kafka</groupId><artifactId>kafka_2.13</artifactId><version>4.4.0</version></dependency>
    <dependency><groupId>org.slf4j</groupId><artifactId>slf4j-nop</artifactId><version>1.7.36</version></dependency>
  </dependencies>
</project>
POM
mvn -q -B dependency:copy-dependencies -DoutputDirectory=jars
port=$((20000 + RANDOM % 10000))
cat >broker.properties <<SETTINGS
process.roles=broker,controller
node.id=0
controller.quorum.voters=0@127.0.0.1:$((port + 1))
controller.listener.names=CONTROLLER
listeners=PLAINTEXT://127.0.0.1:$port,CONTROLLER://127.0.0.1:$((port + 1))
log.dirs=$folder/data
transaction.state.log.replication.factor=1
transaction.state.log.min.isr=1
transaction.state.log.num.partitions=1
transaction.abort.timed.out.transaction.cleanup.interval.ms=500
SETTINGS

cat >Finding.java <<'JAVA'
import java.util.*;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.serialization.*;
import org.apache.kafka.common.utils.*;

class Finding {
    public static void main(String[] arguments) throws Exception {
        kafka.tools.StorageTool.execute("format -t ZmluZGluZy1vZi1rYWZrYQ -c broker.properties".split(" "), System.err);
        new kafka.server.KafkaRaftServer(kafka.server.KafkaConfig.fromProps(Utils.loadProps("broker.properties")), Time.SYSTEM).startup();
        var settings = new HashMap<String, Object>(Map.of("bootstrap.servers", arguments[0]));
        var admin = Admin.create(settings);
        admin.createTopics(List.of(new NewTopic("events", 1, (short) 1))).all().get();

        settings.putAll(Map.of("transactional.id", "late", "transaction.timeout.ms", 10_000));
        var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer());
        producer.initTransactions();
        producer.beginTransaction();
        producer.send(new ProducerRecord<>("events", "sold")).get();
        while (admin.describeTransactions(List.of("late")).description("late").get().state() != TransactionState.COMPLETE_ABORT) Thread.sleep(200);

        try {
            producer.commitTransaction();
        } catch (Exception error) {
            System.out.println("commit after the timeout: " + error.getClass().getSimpleName());
        }
        System.exit(0);
    }
}
JAVA
timeout 300 java -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -cp 'jars/*' Finding.java "127.0.0.1:$port" | tee seen
diff - seen <<'SEEN' || { echo "this has changed"; exit 1; }
commit after the timeout: InvalidTxnStateException
SEEN

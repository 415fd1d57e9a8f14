#!/usr/bin/env bash
# A static member of a classic group that restarts with another subscription causes no rebalance. The broker hands it the assignment of
# its predecessor, so a topic that a deployment has added is not consumed until something else rebalances the group. No error is reported.
# A group of the `consumer` protocol notices the change.
#
# Seen with Apache Kafka 4.4.0 and its client for Java, for a consumer with a `group.instance.id` that subscribes to `old`, closes, and
# comes back with `old` and `new`. Its partitions 15 polls after its first assignment:
#   classic: [old]
#   consumer: [new, old]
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
offsets.topic.replication.factor=1
offsets.topic.num.partitions=1
SETTINGS

cat >Finding.java <<'JAVA'
import java.time.Duration;
import java.util.*;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.*;
import org.apache.kafka.common.utils.*;

class Finding {
    static final StringDeserializer TEXT = new StringDeserializer();
    static final Duration SECOND = Duration.ofSeconds(1);

    public static void main(String[] arguments) throws Exception {
        kafka.tools.StorageTool.execute("format -t ZmluZGluZy1vZi1rYWZrYQ -c broker.properties".split(" "), System.err);
        new kafka.server.KafkaRaftServer(kafka.server.KafkaConfig.fromProps(Utils.loadProps("broker.properties")), Time.SYSTEM).startup();
        var settings = new HashMap<String, Object>(Map.of("bootstrap.servers", arguments[0]));
        var admin = Admin.create(settings);
        admin.createTopics(List.of(new NewTopic("old", 1, (short) 1), new NewTopic("new", 1, (short) 1))).all().get();
        for (var protocol : List.of("classic", "consumer")) {
            settings.putAll(Map.of("group.id", protocol, "group.protocol", protocol, "group.instance.id", "worker"));
            try (var consumer = new KafkaConsumer<>(settings, TEXT, TEXT)) {
                consumer.subscribe(List.of("old"));
                while (consumer.assignment().isEmpty()) consumer.poll(SECOND);
            }
            try (var consumer = new KafkaConsumer<>(settings, TEXT, TEXT)) {
                consumer.subscribe(List.of("old", "new"));
                while (consumer.assignment().isEmpty()) consumer.poll(SECOND);
                for (int polls = 0; polls < 15; polls++) consumer.poll(SECOND);
                System.out.println(protocol + ": " + consumer.assignment().stream().map(TopicPartition::topic).sorted().toList());
            }
        }
        System.exit(0);
    }
}
JAVA
timeout 300 java -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -cp 'jars/*' Finding.java "127.0.0.1:$port" | tee seen
diff - seen <<'SEEN' || { echo "this has changed"; exit 1; }
classic: [old]
consumer: [new, old]
SEEN

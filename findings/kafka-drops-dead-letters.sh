#!/usr/bin/env bash
# A share group drops a dead letter if its topic is missing, is not enabled for dead letters, or refuses it. In the last case the other
# letters of the same acknowledgement are dropped, too, although they would have passed. The consumer is told of success, and gets the
# next records. No letter follows once the topic works.
#
# Seen with Apache Kafka 4.4.0 and its client for Java. The topic for dead letters is compacted, so it needs keys. The numbers are offsets:
#   topic missing: rejected [0, 1, 2], 0 errors, letters for []
#   topic not enabled: rejected [3, 4, 5], 0 errors, letters for []
#   topic enabled: rejected [6, 7, 8], 0 errors, letters for [6, 7, 8]
#   one key missing: rejected [9, 10, 11], 0 errors, letters for []
#   all keys again: rejected [12, 13, 14], 0 errors, letters for [12, 13, 14]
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
auto.create.topics.enable=false
log.dirs=$folder/data
offsets.topic.replication.factor=1
offsets.topic.num.partitions=1
share.coordinator.state.topic.replication.factor=1
share.coordinator.state.topic.min.isr=1
share.coordinator.state.topic.num.partitions=1
SETTINGS

cat >Finding.java <<'JAVA'
import java.time.Duration;
import java.util.*;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.config.ConfigResource;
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
        var letters = new TopicPartition("dlq.jobs", 0);
        admin.createTopics(List.of(new NewTopic("jobs", 1, (short) 1))).all().get();
        var changes = new ArrayList<AlterConfigOp>();
        Map.of("share.auto.offset.reset", "earliest", "errors.deadletterqueue.topic.name", "dlq.jobs", "errors.deadletterqueue.copy.record.enable", "true")
            .forEach((name, value) -> changes.add(new AlterConfigOp(new ConfigEntry(name, value), AlterConfigOp.OpType.SET)));
        admin.incrementalAlterConfigs(Map.of(new ConfigResource(ConfigResource.Type.GROUP, "workers"), changes)).all().get();
        settings.putAll(Map.of("linger.ms", 60_000, "group.id", "workers", "share.acknowledgement.mode", "explicit"));
        var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer());
        var consumer = new KafkaShareConsumer<>(settings, TEXT, TEXT);
        consumer.subscribe(List.of("jobs"));
        var reader = new KafkaConsumer<>(Map.of("bootstrap.servers", arguments[0], "auto.offset.reset", "earliest"), TEXT, TEXT);
        reader.assign(List.of(letters));
        var compacted = new NewTopic("dlq.jobs", 1, (short) 1).configs(Map.of("cleanup.policy", "compact"));
        var enable = new AlterConfigOp(new ConfigEntry("errors.deadletterqueue.group.enable", "true"), AlterConfigOp.OpType.SET);
        for (var stage : List.of("topic missing", "topic not enabled", "topic enabled", "one key missing", "all keys again")) {
            if (stage.equals("topic not enabled")) admin.createTopics(List.of(compacted)).all().get();
            if (stage.equals("topic enabled"))
                admin.incrementalAlterConfigs(Map.of(new ConfigResource(ConfigResource.Type.TOPIC, "dlq.jobs"), List.of(enable))).all().get();
            // The broker learns of a change after the controller has confirmed it.
            Thread.sleep(3000);
            for (var key : Arrays.asList("a", stage.equals("one key missing") ? null : "b", "c")) producer.send(new ProducerRecord<>("jobs", key, "job"));
            producer.flush();
            var records = consumer.poll(SECOND.multipliedBy(120));
            records.forEach(record -> consumer.acknowledge(record, AcknowledgeType.REJECT));
            long errors = consumer.commitSync().values().stream().filter(Optional::isPresent).count();
            List<Long> rejected = new ArrayList<>(), written = new ArrayList<>();
            records.forEach(record -> rejected.add(record.offset()));
            for (int polls = 0; polls < 15 && written.size() < 3; polls++)
                for (var letter : reader.poll(SECOND)) written.add(Long.valueOf(new String(letter.headers().lastHeader("__dlq.errors.offset").value())));
            Collections.sort(written);
            System.out.println(stage + ": rejected " + rejected + ", " + errors + " errors, letters for " + written);
        }
        System.exit(0);
    }
}
JAVA
timeout 300 java -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -cp 'jars/*' Finding.java "127.0.0.1:$port" | tee seen
diff - seen <<'SEEN' || { echo "this has changed"; exit 1; }
topic missing: rejected [0, 1, 2], 0 errors, letters for []
topic not enabled: rejected [3, 4, 5], 0 errors, letters for []
topic enabled: rejected [6, 7, 8], 0 errors, letters for [6, 7, 8]
one key missing: rejected [9, 10, 11], 0 errors, letters for []
all keys again: rejected [12, 13, 14], 0 errors, letters for [12, 13, 14]
SEEN

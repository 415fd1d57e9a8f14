#!/usr/bin/env bash
# A deleted record still takes part in Kafka's searches by time while its segment exists. If it was the only match in that segment, the
# search ends there with no offset, although a later segment has a match. A consumer that seeks to a time usually takes that answer for
# the end of the partition, and skips the records. The search for the greatest time even names the deleted record.
#
# Seen with Apache Kafka 4.4.0 and its client for Java, for records with the times 50 and 10 in one segment and 40 in the next, after the
# first was deleted. Both answers should be offset 2:
#   first since 30: offset -1
#   greatest time: offset 0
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
SETTINGS

cat >Finding.java <<'JAVA'
import java.util.*;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.*;
import org.apache.kafka.common.utils.*;

class Finding {
    public static void main(String[] arguments) throws Exception {
        kafka.tools.StorageTool.execute("format -t ZmluZGluZy1vZi1rYWZrYQ -c broker.properties".split(" "), System.err);
        new kafka.server.KafkaRaftServer(kafka.server.KafkaConfig.fromProps(Utils.loadProps("broker.properties")), Time.SYSTEM).startup();
        var settings = new HashMap<String, Object>(Map.of("bootstrap.servers", arguments[0]));
        var admin = Admin.create(settings);
        admin.createTopics(List.of(new NewTopic("events", 1, (short) 1).configs(Map.of("segment.bytes", "1048576")))).all().get();
        var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer());
        long base = System.currentTimeMillis();
        // Two such records fill a segment.
        for (int time : List.of(50, 10, 40)) producer.send(new ProducerRecord<>("events", 0, base + time, "", "v".repeat(400_000))).get();
        var partition = new TopicPartition("events", 0);
        admin.deleteRecords(Map.of(partition, RecordsToDelete.beforeOffset(1))).all().get();
        var searches = new TreeMap<>(Map.of("first since 30", OffsetSpec.forTimestamp(base + 30), "greatest time", OffsetSpec.maxTimestamp()));
        for (var search : searches.entrySet()) {
            var found = admin.listOffsets(Map.of(partition, search.getValue())).partitionResult(partition).get();
            System.out.println(search.getKey() + ": offset " + found.offset());
        }
        System.exit(0);
    }
}
JAVA
timeout 300 java -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -cp 'jars/*' Finding.java "127.0.0.1:$port" | tee seen
diff - seen <<'SEEN' || { echo "this has changed"; exit 1; }
first since 30: offset -1
greatest time: offset 0
SEEN

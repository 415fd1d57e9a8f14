// The Java twin of `write_with_librdkafka` in writable_feeds.py: StaleRevision.java SERVERS REVISION.

import java.util.Map;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.KafkaException;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

public class StaleRevision {
    static KafkaProducer<String, String> producer;
    static KafkaConsumer<String, String> consumer;

    public static void main(String[] arguments) throws Exception {
        Map<String, Object> settings =
                Map.of("bootstrap.servers", arguments[0], "transactional.id", "java", "group.id", "java");
        producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer());
        consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
        producer.initTransactions();
        long revision = Long.parseLong(arguments[1]);

        stage("stale", revision - 1, 0);
        try {
            producer.commitTransaction();
            throw new AssertionError("a stale revision was accepted");
        } catch (KafkaException error) {
            System.out.println("java: " + error);
            producer.abortTransaction();
        }

        stage("current", revision, 1);
        producer.commitTransaction();
    }

    static void stage(String value, long revision, int partition) throws Exception {
        var guarded = new ProducerRecord<>("java-feed", "/java/guarded", value);
        guarded.headers().add("milonga.if-revision", Long.toString(revision).getBytes());
        var offsets = Map.of(new TopicPartition("java", partition), new OffsetAndMetadata(7));

        producer.beginTransaction();
        producer.send(guarded).get();
        producer.send(new ProducerRecord<>("java-feed", "/java/" + value, value)).get();
        producer.send(new ProducerRecord<>("java", 0, null, value)).get();
        producer.sendOffsetsToTransaction(offsets, consumer.groupMetadata());
    }
}

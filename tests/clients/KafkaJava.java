// Apache Kafka's own client, for Java: transactions with each codec, two members of a group, and an
// idempotent producer while one front end after the other is killed and started again.

import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.TreeSet;
import java.util.concurrent.TimeUnit;
import java.util.stream.Collectors;
import java.util.stream.IntStream;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.admin.OffsetSpec;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.errors.InvalidProducerEpochException;
import org.apache.kafka.common.errors.ProducerFencedException;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

public class KafkaJava {
    static final int PARTITIONS = 3;
    static final Map<String, Object> SERVERS =
            Map.of("bootstrap.servers", System.getenv("KAFKA_1") + "," + System.getenv("KAFKA_2"));

    static void check(boolean holds, Object found) {
        if (!holds) throw new AssertionError(String.valueOf(found));
    }

    static Map<String, Object> with(Map<String, Object> settings) {
        var all = new HashMap<>(SERVERS);
        all.putAll(settings);
        return all;
    }

    static KafkaProducer<String, String> producer(Map<String, Object> settings) {
        return new KafkaProducer<>(with(settings), new StringSerializer(), new StringSerializer());
    }

    static KafkaConsumer<String, String> join(String topic) {
        var settings = with(Map.of("group.id", topic, "auto.offset.reset", "earliest", "isolation.level", "read_committed",
                "enable.auto.commit", false, "session.timeout.ms", 6000, "heartbeat.interval.ms", 500));
        var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
        consumer.subscribe(List.of(topic));
        return consumer;
    }

    /** Reads with all members in turn until `count` records were read and committed. */
    static List<ConsumerRecord<String, String>> read(List<KafkaConsumer<String, String>> members, int count) {
        var records = new ArrayList<ConsumerRecord<String, String>>();
        long end = System.nanoTime() + TimeUnit.SECONDS.toNanos(90);
        while (records.size() < count) {
            check(System.nanoTime() < end, records.size() + " records of " + count);
            for (var member : members) {
                for (var record : member.poll(Duration.ofMillis(200))) records.add(record);
                member.commitSync();
            }
        }
        return records;
    }

    static void transactions(Admin admin) throws Exception {
        var topic = "java";
        admin.createTopics(List.of(new NewTopic(topic, PARTITIONS, (short) 1))).all().get();
        var expected = new TreeSet<String>();
        for (var codec : List.of("none", "gzip", "snappy", "lz4", "zstd")) {
            var writer = producer(Map.of("transactional.id", "java", "compression.type", codec, "linger.ms", 5));
            writer.initTransactions();
            for (var ending : List.of("commit", "abort")) {
                writer.beginTransaction();
                for (int n = 0; n < 50; n++) {
                    var value = codec + " " + ending + " " + n;
                    writer.send(new ProducerRecord<>(topic, "k" + n, value));
                    if (ending.equals("commit")) expected.add(value);
                }
                if (ending.equals("commit")) writer.commitTransaction();
                else writer.abortTransaction();
            }
            writer.close();
        }
        var first = producer(Map.of("transactional.id", "java"));
        first.initTransactions();
        first.beginTransaction();
        var second = producer(Map.of("transactional.id", "java"));
        second.initTransactions();
        try {
            first.send(new ProducerRecord<>(topic, "x", "x"));
            first.commitTransaction();
            check(false, "two producers with one name");
        } catch (ProducerFencedException | InvalidProducerEpochException fenced) {
            // With transactions v2 the write is its first request, and gets the latter, as from Kafka 4.4.0.
            first.close();
        }

        // The partitions are divided, and taken over when one member leaves.
        var members = new ArrayList<>(List.of(join(topic), join(topic)));
        var records = read(members, expected.size());
        var values = records.stream().map(ConsumerRecord::value).collect(Collectors.toCollection(TreeSet::new));
        check(values.equals(expected) && records.size() == expected.size(), values);
        members.remove(1).close();
        second.beginTransaction();
        for (int n = 0; n < PARTITIONS; n++) second.send(new ProducerRecord<>(topic, n, "last", "last " + n));
        second.commitTransaction();
        check(read(members, PARTITIONS).size() == PARTITIONS, "the records after the other member left");
        // The group's offsets may be part of a transaction.
        var partition = new TopicPartition(topic, 0);
        second.beginTransaction();
        second.sendOffsetsToTransaction(Map.of(partition, new OffsetAndMetadata(1)), members.get(0).groupMetadata());
        second.commitTransaction();
        second.close();
        members.get(0).close();
        var committed = admin.listConsumerGroupOffsets(topic).partitionsToOffsetAndMetadata().get();
        check(committed.get(partition).offset() == 1, committed);

        var seeker = join("java-unused");
        seeker.unsubscribe();
        seeker.assign(List.of(partition));
        var since = seeker.offsetsForTimes(Map.of(partition, records.get(0).timestamp())).get(partition);
        seeker.seek(partition, since.offset());
        check(!seeker.poll(Duration.ofSeconds(30)).isEmpty(), "records since a time");
        seeker.close();
        admin.deleteTopics(List.of(topic)).all().get();
        check(!admin.listTopics().names().get().contains(topic), "a deleted topic");
    }

    /** Producers go on with their sequence numbers, which the new partitions do not know. */
    static void topicCreatedAgain(Admin admin) throws Exception {
        var topic = "java-again";
        var idempotent = producer(Map.of("delivery.timeout.ms", 40_000));
        var transactional = producer(Map.of("transactional.id", topic));
        transactional.initTransactions();
        for (int round = 0; round < 2; round++) {
            admin.createTopics(List.of(new NewTopic(topic, 1, (short) 1))).all().get();
            check(idempotent.send(new ProducerRecord<>(topic, "a")).get().offset() == 0, "the first offset");
            transactional.beginTransaction();
            transactional.send(new ProducerRecord<>(topic, "b"));
            transactional.commitTransaction();
            admin.deleteTopics(List.of(topic)).all().get();
        }
        idempotent.close();
        transactional.close();
    }

    static void acrossLosses(Admin admin) throws Exception {
        var topic = "java-losses";
        admin.createTopics(List.of(new NewTopic(topic, PARTITIONS, (short) 1))).all().get();
        var losses = new ProcessBuilder("kafka_losses.sh").inheritIO().start();
        var writer = producer(Map.of("linger.ms", 2));
        int total = 0;
        while (losses.isAlive()) {
            var sent = IntStream.range(total, total + 30)
                    .mapToObj(n -> writer.send(new ProducerRecord<>(topic, n % PARTITIONS, null, String.valueOf(n))))
                    .toList();
            for (var record : sent) record.get();
            total += sent.size();
        }
        check(losses.waitFor() == 0, "the losses");
        writer.close();
        var reader = join(topic);
        // Offsets are dense, so nothing came twice or out of order.
        Set<Integer> seen = new HashSet<>();
        for (var record : read(List.of(reader), total)) {
            int number = Integer.parseInt(record.value());
            check(record.offset() * PARTITIONS + record.partition() == number && seen.add(number), record);
        }
        reader.close();
        for (int number = 0; number < PARTITIONS; number++) {
            var place = new TopicPartition(topic, number);
            var end = admin.listOffsets(Map.of(place, OffsetSpec.latest())).partitionResult(place).get();
            check(end.offset() == total / PARTITIONS, end);
        }
        System.out.println(total + " records");
    }

    public static void main(String[] arguments) throws Exception {
        try (var admin = Admin.create(new HashMap<>(SERVERS))) {
            System.out.println("transactions");
            transactions(admin);
            System.out.println("topicCreatedAgain");
            topicCreatedAgain(admin);
            System.out.println("acrossLosses");
            acrossLosses(admin);
        }
    }
}

// The clients of kafka_java_history.py: KafkaHistory SERVERS FOLDER NAME. The name is `SLOT.START`, or `setup`.
//
// All processes append to FOLDER/history. An intention is noted before its request and a result behind it, so the order
// of the lines agrees with real time. The writer stops once FOLDER/finish exists.

import java.io.*;
import java.time.Duration;
import java.util.*;
import java.util.concurrent.locks.LockSupport;
import java.util.stream.*;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.*;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.serialization.*;

public class KafkaHistory {
    static final Duration POLL = Duration.ofMillis(300);
    static final Random RANDOM = new Random();
    static String servers, name;
    static File folder;
    static FileOutputStream history;

    public static void main(String[] arguments) throws Exception {
        servers = arguments[0];
        folder = new File(arguments[1]);
        name = arguments[2];
        if (name.equals("setup")) {
            setUp(arguments[3]);
            return;
        }
        history = new FileOutputStream(new File(folder, "history"), true);
        Thread.setDefaultUncaughtExceptionHandler((thread, failure) -> {
            failure.printStackTrace();
            Runtime.getRuntime().halt(1);
        });
        note("started");
        Stream.<Runnable>of(KafkaHistory::write, KafkaHistory::read, KafkaHistory::copy, KafkaHistory::share)
            .forEach(client -> new Thread(client).start());
    }

    static void setUp(String deliveryLimit) throws Exception {
        var changes = Map.of(
                "share.auto.offset.reset", "earliest",
                "share.isolation.level", "read_committed",
                "share.record.lock.duration.ms", "15000",
                "share.delivery.count.limit", deliveryLimit,
                "errors.deadletterqueue.topic.name", "dlq.input")
            .entrySet().stream()
            .map(it -> new AlterConfigOp(new ConfigEntry(it.getKey(), it.getValue()), AlterConfigOp.OpType.SET));
        try (var admin = Admin.create(Map.<String, Object>of("bootstrap.servers", servers))) {
            var features = admin.describeFeatures().featureMetadata().get().finalizedFeatures();
            if (features.get("transaction.version").maxVersionLevel() < 2) throw new AssertionError(features);
            var group = new ConfigResource(ConfigResource.Type.GROUP, "share");
            admin.incrementalAlterConfigs(Map.of(group, changes.toList())).all().get();
        }
    }

    static synchronized void note(Object... words) {
        var line = Stream.of(words).map(String::valueOf).collect(Collectors.joining(" ", name + " ", "\n"));
        try {
            history.write(line.getBytes());
        } catch (IOException failure) {
            throw new UncheckedIOException(failure);
        }
    }

    /** True for the process that has outslept its sessions. Its consumers may learn that from a fetch of offsets. */
    static boolean wasStopped() {
        try {
            return java.nio.file.Files.readAllLines(new File(folder, "history").toPath()).contains(name + " stopped");
        } catch (IOException failure) {
            throw new UncheckedIOException(failure);
        }
    }

    /** The time of an application's work, in which most pauses and kills hit it. */
    static void work() {
        LockSupport.parkNanos(POLL.toNanos());
    }

    /** A request at a paused front end times out, is sent again, and arrives late. */
    static Map<String, Object> settings(Map<String, Object> own) {
        var all = new HashMap<>(own);
        all.putAll(Map.of("bootstrap.servers", servers, "request.timeout.ms", 3000));
        all.putAll(Map.of("key.serializer", StringSerializer.class, "key.deserializer", StringDeserializer.class));
        all.putAll(Map.of("value.serializer", StringSerializer.class, "value.deserializer", StringDeserializer.class));
        return all;
    }

    /** A transactional producer that starts again after any failure. */
    static class Transactions {
        final String id;
        KafkaProducer<String, String> producer;

        Transactions(String role) {
            id = role + "-" + name.split("\\.")[0];
            start();
        }

        void start() {
            while (true) {
                if (producer != null) producer.close(Duration.ZERO);
                producer = new KafkaProducer<>(settings(Map.of("transactional.id", id, "transaction.timeout.ms", 20000)));
                try {
                    producer.initTransactions();
                    return;
                } catch (KafkaException failure) {
                    failure.printStackTrace();
                }
            }
        }

        /** Returns false if the outcome is unknown. Either way the transaction has ended. */
        boolean run(boolean commits, java.util.function.Consumer<KafkaProducer<String, String>> body) {
            try {
                producer.beginTransaction();
                body.accept(producer);
                producer.flush();
                if (commits) producer.commitTransaction();
                else producer.abortTransaction();
                return true;
            } catch (KafkaException | IllegalStateException failure) {
                failure.printStackTrace();
                start();
                return false;
            }
        }
    }

    static void write() {
        var transactions = new Transactions("write");
        for (int number = 0; !new File(folder, "finish").exists(); number++) {
            var transaction = name + "/" + number;
            var values = List.of(transaction + "/0", transaction + "/1", transaction + "/2");
            var commits = RANDOM.nextInt(4) > 0;
            if (commits) note("committing", transaction, values.size());
            var records = values.stream().map(it -> new ProducerRecord<>("input", it, it));
            if (transactions.run(commits, it -> records.forEach(it::send)) && commits) note("committed", transaction);
            work();
        }
        note("finished");
    }

    static KafkaConsumer<String, String> join(String group) {
        var consumer = new KafkaConsumer<String, String>(settings(Map.of(
            "group.id", group, "group.protocol", "consumer", "enable.auto.commit", false,
            "auto.offset.reset", "earliest", "isolation.level", "read_committed")));
        consumer.subscribe(List.of("input"), new ConsumerRebalanceListener() {
            public void onPartitionsAssigned(Collection<TopicPartition> partitions) {
                partitions.forEach(it -> note("took", group, it.partition()));
            }

            public void onPartitionsRevoked(Collection<TopicPartition> partitions) {
                partitions.forEach(it -> note("gave_up", group, it.partition()));
            }
        });
        return consumer;
    }

    /** Returns the offsets to commit. */
    static Map<TopicPartition, OffsetAndMetadata> process(String group, ConsumerRecords<String, String> records) {
        var offsets = new HashMap<TopicPartition, OffsetAndMetadata>();
        for (var it : records) {
            note("read", group, it.partition(), it.offset());
            offsets.put(new TopicPartition(it.topic(), it.partition()), new OffsetAndMetadata(it.offset() + 1));
        }
        work();
        offsets.keySet().forEach(it -> note("saving", group, it.partition()));
        return offsets;
    }

    static void read() {
        while (true) {
            try (var consumer = join("read")) {
                // Leaves now and then, so that partitions move.
                while (RANDOM.nextInt(60) > 0) {
                    var offsets = process("read", consumer.poll(POLL));
                    consumer.commitSync(offsets);
                    offsets.forEach((it, next) -> note("saved", "read", it.partition(), next.offset()));
                }
            } catch (CommitFailedException | org.apache.kafka.common.errors.RetriableException failure) {
                failure.printStackTrace();
            } catch (org.apache.kafka.common.errors.UnknownMemberIdException failure) {
                if (!wasStopped()) throw failure;
            }
        }
    }

    /** Copies each record to the same partition of `output`, exactly once. */
    static void copy() {
        var transactions = new Transactions("copy");
        while (true) {
            try (var consumer = join("copy")) {
                while (RANDOM.nextInt(60) > 0) {
                    var records = consumer.poll(POLL);
                    if (records.isEmpty()) continue;
                    var member = consumer.groupMetadata();
                    var offsets = process("copy", records);
                    var isCommitted = transactions.run(true, producer -> {
                        records.forEach(it -> producer.send(new ProducerRecord<>("output", it.partition(), "", it.value())));
                        producer.sendOffsetsToTransaction(offsets, member);
                    });
                    if (!isCommitted) break;
                    offsets.forEach((it, next) -> note("saved", "copy", it.partition(), next.offset()));
                }
            } catch (org.apache.kafka.common.errors.UnknownMemberIdException failure) {
                if (!wasStopped()) throw failure;
            }
        }
    }

    /** Some records are always released, and so reach the delivery limit. */
    static AcknowledgeType decide(ConsumerRecord<String, String> record) {
        if (record.offset() % 17 == 0 || RANDOM.nextInt(6) == 0) return AcknowledgeType.RELEASE;
        return RANDOM.nextInt(5) == 0 ? AcknowledgeType.REJECT : AcknowledgeType.ACCEPT;
    }

    static void share() {
        var consumer = new KafkaShareConsumer<String, String>(
            settings(Map.of("group.id", "share", "share.acknowledgement.mode", "explicit", "max.poll.records", 50)));
        consumer.subscribe(List.of("input"));
        while (true) {
            var records = consumer.poll(POLL);
            for (var it : records) {
                var decision = decide(it);
                note("delivered", it.partition(), it.offset(), it.deliveryCount().get(), decision);
                consumer.acknowledge(it, decision);
            }
            work();
            consumer.commitSync().forEach((partition, failure) -> {
                if (failure.isPresent()) return;
                records.records(partition.topicPartition()).forEach(it -> note("confirmed", it.partition(), it.offset()));
            });
        }
    }
}

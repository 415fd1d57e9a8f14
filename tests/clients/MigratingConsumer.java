// A consumer of group_migration.py: MigratingConsumer TOPIC SETTING=VALUE... Prints its events, and
// leaves its group on SIGTERM.

import java.time.Duration;
import java.util.Collection;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Properties;
import java.util.concurrent.CompletableFuture;
import org.apache.kafka.clients.consumer.ConsumerRebalanceListener;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.errors.RebalanceInProgressException;
import org.apache.kafka.common.serialization.StringDeserializer;

public class MigratingConsumer implements ConsumerRebalanceListener {
    static KafkaConsumer<String, String> consumer;
    static final Map<TopicPartition, OffsetAndMetadata> positions = new HashMap<>();
    static volatile boolean isStopping;

    public static void main(String[] arguments) {
        var settings = new Properties();
        for (var setting : List.of(arguments).subList(1, arguments.length)) {
            settings.put(setting.split("=")[0], setting.split("=")[1]);
        }
        consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
        consumer.subscribe(List.of(arguments[0]), new MigratingConsumer());
        var closed = new CompletableFuture<Void>();
        Runtime.getRuntime().addShutdownHook(new Thread(() -> {
            isStopping = true;
            closed.join();
        }));
        try {
            while (!isStopping) poll();
            consumer.close();
        } finally {
            closed.complete(null);
        }
    }

    static void poll() {
        for (var record : consumer.poll(Duration.ofMillis(200))) {
            report("read " + record.partition() + " " + record.offset());
            var partition = new TopicPartition(record.topic(), record.partition());
            positions.put(partition, new OffsetAndMetadata(record.offset() + 1));
        }
    }

    public void onPartitionsAssigned(Collection<TopicPartition> partitions) {
        partitions.forEach(it -> report("assigned " + it.partition()));
    }

    public void onPartitionsRevoked(Collection<TopicPartition> partitions) {
        try {
            consumer.commitSync(positions);
            release("committed", partitions);
        } catch (RebalanceInProgressException refusal) {
            release("uncommitted", partitions);
        }
    }

    public void onPartitionsLost(Collection<TopicPartition> partitions) {
        release("lost", partitions);
    }

    static void release(String event, Collection<TopicPartition> partitions) {
        positions.keySet().removeAll(partitions);
        partitions.forEach(it -> report(event + " " + it.partition()));
    }

    // One write for each line, since all consumers append to one file.
    static void report(String event) {
        System.out.writeBytes((ProcessHandle.current().pid() + " " + event + "\n").getBytes());
    }
}

// The application of kafka_streams.py: WordCount.java SERVERS STATE_FOLDER GROUP_PROTOCOL [NAME=VALUE...]
// Counts the values of the topic `words` exactly once, and writes every new count to `counts`.

import java.util.Properties;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.kstream.Materialized;
import org.apache.kafka.streams.state.Stores;

public class WordCount {
    public static void main(String[] arguments) throws InterruptedException {
        var settings = new Properties();
        settings.put("bootstrap.servers", arguments[0]);
        settings.put("state.dir", arguments[1]);
        settings.put("group.protocol", arguments[2]);
        settings.put("application.id", "word-count");
        settings.put("processing.guarantee", "exactly_once_v2");
        settings.put("default.key.serde", Serdes.StringSerde.class);
        settings.put("default.value.serde", Serdes.StringSerde.class);
        // The cache would merge consecutive counts of a word.
        settings.put("statestore.cache.max.bytes", 0);
        // Long enough that a transaction spans most partitions, and that a kill finds one open.
        settings.put("commit.interval.ms", 1000);
        // The group waits this long for a killed member.
        if (arguments[2].equals("classic")) settings.put("session.timeout.ms", 10_000);
        for (int at = 3; at < arguments.length; at++) {
            var setting = arguments[at].split("=", 2);
            settings.put(setting[0], setting[1]);
        }

        var builder = new StreamsBuilder();
        builder.<String, String>stream("words")
                .groupBy((key, word) -> word)
                .count(Materialized.as(Stores.inMemoryKeyValueStore("counts")))
                .toStream()
                .mapValues(count -> count.toString())
                .to("counts");

        var streams = new KafkaStreams(builder.build(), settings);
        streams.setStateListener((state, former) -> {
            if (state == KafkaStreams.State.ERROR) Runtime.getRuntime().halt(1);
        });
        streams.start();
        // A daemon thread calls the listener, so the JVM could otherwise end before it, with 0.
        Thread.currentThread().join();
    }
}

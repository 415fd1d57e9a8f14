// An order service without an outbox, and a consumer that counts each order exactly once.
//
//   Orders place shoes     takes one from /stock/shoes, and tells the topic `orders`
//   Orders ship            counts the orders in /shipped/ARTICLE, in the group `shipping`

import static java.nio.charset.StandardCharsets.UTF_8;

import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.KV;
import io.etcd.jetcd.op.Cmp;
import io.etcd.jetcd.op.CmpTarget;
import io.etcd.jetcd.op.Op;
import io.etcd.jetcd.options.PutOption;
import java.util.logging.Level;
import java.util.logging.Logger;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.common.serialization.StringDeserializer;

void main(String[] args) {
    System.setProperty("org.slf4j.simpleLogger.defaultLogLevel", "warn");
    Logger.getLogger("").setLevel(Level.WARNING); // For gRPC.
    var address = System.getenv().getOrDefault("ETCD_ADDRESS", "127.0.0.1:2379");

    try (var client = Client.builder().endpoints("http://" + address).build()) {
        if (args.length == 2 && args[0].equals("place")) place(client.getKVClient(), args[1]);
        else if (args.length == 1 && args[0].equals("ship")) ship(client.getKVClient());
        else throw new IllegalArgumentException("usage: orders place ARTICLE | orders ship");
    }
}

/** Lowers the stock and sends the order: both, or neither. */
void place(KV etcd, String article) {
    var key = "/stock/" + article;
    while (true) {
        var stock = readNumber(etcd, key);
        if (stock.value == 0) throw new IllegalStateException(article + ": sold out");

        var order = etcd.txn()
                .If(stock.unchanged)
                .Then(put(key, stock.value - 1), put("milonga:send/orders/" + article, 1));
        if (order.commit().join().isSucceeded()) {
            System.out.printf("ordered %s, %d left%n", article, stock.value - 1);
            return;
        }
    }
}

/** Reads the partitions that the group assigns to this member, from their committed offsets. */
void ship(KV etcd) {
    Map<String, Object> settings = Map.of(
            "bootstrap.servers", System.getenv().getOrDefault("KAFKA_ADDRESS", "127.0.0.1:9092"),
            "group.id", "shipping",
            "enable.auto.commit", false, // Only shipOnce commits.
            "auto.offset.reset", "earliest",
            "session.timeout.ms", 10_000); // The group waits this long for a killed member.

    try (var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
        consumer.subscribe(List.of("orders"));
        while (true) {
            for (var order : consumer.poll(Duration.ofSeconds(1))) shipOnce(etcd, order);
        }
    }
}

/**
 * Counts an order and commits its offset: both, or neither. After a rebalance, two members may
 * hold the same order. Only one finds the offset unchanged.
 */
void shipOnce(KV etcd, ConsumerRecord<String, String> order) {
    var key = "/shipped/" + order.key();
    var offsetKey = "milonga:offset/orders/" + order.partition() + "/shipping";
    while (true) {
        var committed = readNumber(etcd, offsetKey);
        if (committed.value > order.offset()) return; // It is counted already.

        var shipped = readNumber(etcd, key);
        var shipment = etcd.txn()
                .If(shipped.unchanged, committed.unchanged)
                .Then(put(key, shipped.value + 1), put(offsetKey, order.offset() + 1));
        if (shipment.commit().join().isSucceeded()) {
            System.out.printf("shipped %s, %d in all%n", order.key(), shipped.value + 1);
            return;
        }
    }
}

/** The number in a key, or 0, and the condition that the key has not changed since. */
record StoredNumber(long value, Cmp unchanged) {}

StoredNumber readNumber(KV etcd, String key) {
    var found = etcd.get(bytes(key)).join().getKvs();
    long value = found.isEmpty() ? 0 : Long.parseLong(found.getFirst().getValue().toString(UTF_8));
    long revision = found.isEmpty() ? 0 : found.getFirst().getModRevision();
    return new StoredNumber(value, new Cmp(bytes(key), Cmp.Op.EQUAL, CmpTarget.modRevision(revision)));
}

Op put(String key, long number) {
    return Op.put(bytes(key), bytes(Long.toString(number)), PutOption.DEFAULT);
}

ByteSequence bytes(String text) {
    return ByteSequence.from(text, UTF_8);
}

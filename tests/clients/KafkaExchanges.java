// Prints lines for frontends/kafka/src/protocol/exchanges.txt, encoded by Kafka's own client library.
//
//   java -cp 'JARS/*' tests/clients/KafkaExchanges.java [--tags] Fetch:12-18 OffsetDelete:0
//
// JARS has kafka-clients. Each field gets a value that is not its default, and each list one element. Tagged fields
// are left out unless --tags is given.

import java.nio.ByteBuffer;
import java.util.Arrays;
import java.util.HexFormat;
import java.util.TreeMap;
import org.apache.kafka.common.Uuid;
import org.apache.kafka.common.message.ApiMessageType;
import org.apache.kafka.common.protocol.types.BoundField;
import org.apache.kafka.common.protocol.types.Schema;
import org.apache.kafka.common.protocol.types.Struct;
import org.apache.kafka.common.protocol.types.TaggedFields;
import org.apache.kafka.common.protocol.types.Type;
import org.apache.kafka.common.record.internal.MemoryRecords;

public class KafkaExchanges {
    static final String CORRELATION_ID = "00000007", CLIENT_ID = "000163", NO_TAGS = "00";
    static boolean hasTags;
    static int counter;

    public static void main(String[] arguments) {
        for (String argument : arguments) {
            if (argument.equals("--tags")) {
                hasTags = true;
                continue;
            }
            String[] parts = argument.split("[:-]");
            ApiMessageType api = Arrays.stream(ApiMessageType.values())
                .filter(it -> it.name.equals(parts[0])).findFirst().orElseThrow();
            for (short version = Short.parseShort(parts[1]); version <= Short.parseShort(parts[parts.length - 1]); version++) {
                print(api, version);
            }
        }
    }

    static void print(ApiMessageType api, short version) {
        counter = 0;
        String request = String.format("%04x%04x", api.apiKey(), version) + CORRELATION_ID + CLIENT_ID
            + (api.requestHeaderVersion(version) == 2 ? NO_TAGS : "") + encode(api.requestSchemas()[version]);
        String response = CORRELATION_ID
            + (api.responseHeaderVersion(version) == 1 ? NO_TAGS : "") + encode(api.responseSchemas()[version]);
        System.out.println(api.name + " " + version + " " + request + " " + response);
    }

    static String encode(Schema schema) {
        Struct message = (Struct) sample(schema);
        ByteBuffer bytes = ByteBuffer.allocate(message.sizeOf());
        message.writeTo(bytes);
        return HexFormat.of().formatHex(bytes.array());
    }

    static Object sample(Type type) {
        if (type instanceof Schema schema) {
            Struct struct = new Struct(schema);
            for (BoundField field : schema.fields()) {
                struct.set(field, sample(field.def.type));
            }
            return struct;
        }
        if (type instanceof TaggedFields tagged) {
            TreeMap<Integer, Object> values = new TreeMap<>();
            if (hasTags) {
                tagged.fields().forEach((tag, field) -> values.put(tag, sample(field.type)));
            }
            return values;
        }
        if (type.arrayElementType().isPresent()) {
            return new Object[] {sample(type.arrayElementType().get())};
        }
        int number = 2 + counter++ % 100;
        String name = type.toString();
        if (name.endsWith("STRING")) return "s" + number;
        if (name.endsWith("BYTES")) return ByteBuffer.wrap(new byte[] {(byte) number});
        if (name.endsWith("RECORDS")) return MemoryRecords.readableRecords(ByteBuffer.wrap(new byte[] {(byte) number}));
        return switch (name) {
            case "BOOLEAN" -> true;
            case "INT8" -> (byte) number;
            case "INT16" -> (short) number;
            case "UINT16", "INT32" -> number;
            case "INT64" -> (long) number;
            case "FLOAT64" -> (double) number;
            case "UUID" -> new Uuid(number, number);
            default -> throw new IllegalArgumentException("no sample of " + name);
        };
    }
}

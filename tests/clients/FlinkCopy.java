// The job of flink.py: FlinkCopy SERVERS NAMING CHECKPOINT_FOLDER [CHECKPOINT]. Copies the numbers in
// the topic `input` to the partitions of `output`, exactly once. Flink runs within this process.

import java.util.Map;
import org.apache.flink.api.common.eventtime.WatermarkStrategy;
import org.apache.flink.api.common.serialization.SimpleStringSchema;
import org.apache.flink.api.common.typeinfo.Types;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.connector.base.DeliveryGuarantee;
import org.apache.flink.connector.kafka.sink.KafkaRecordSerializationSchema;
import org.apache.flink.connector.kafka.sink.KafkaSink;
import org.apache.flink.connector.kafka.sink.TransactionNamingStrategy;
import org.apache.flink.connector.kafka.source.KafkaSource;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;
import org.apache.flink.streaming.api.operators.AbstractStreamOperator;
import org.apache.flink.streaming.api.operators.OneInputStreamOperator;
import org.apache.flink.streaming.runtime.streamrecord.StreamRecord;

public class FlinkCopy {
    public static void main(String[] arguments) throws Exception {
        var settings = Configuration.fromMap(Map.of(
                "execution.checkpointing.interval", "2s",
                "execution.checkpointing.dir", "file://" + arguments[2],
                // No outage of the test may fail the job.
                "restart-strategy.type", "none",
                "rest.bind-address", "127.0.0.1",
                "jobmanager.bind-host", "127.0.0.1",
                "taskmanager.bind-host", "127.0.0.1"));
        if (arguments.length > 3) settings.setString("execution.state-recovery.path", arguments[3]);

        var source = KafkaSource.<String>builder()
                .setBootstrapServers(arguments[0])
                .setTopics("input")
                .setGroupId("flink")
                .setValueOnlyDeserializer(new SimpleStringSchema())
                .build();
        // An input is `PARTITION NUMBER`. POOLING needs the name of the topic, which this builder passes on.
        var serializer = KafkaRecordSerializationSchema.<String>builder()
                .setTopic("output")
                .setValueSerializationSchema(new SimpleStringSchema() {
                    public byte[] serialize(String input) { return input.split(" ")[1].getBytes(); }
                })
                .<String>setPartitioner((input, key, value, topic, all) -> Integer.parseInt(input.split(" ")[0]))
                .build();
        var sink = KafkaSink.<String>builder()
                .setBootstrapServers(arguments[0])
                .setRecordSerializer(serializer)
                .setDeliveryGuarantee(DeliveryGuarantee.EXACTLY_ONCE)
                .setTransactionalIdPrefix("copy")
                .setTransactionNamingStrategy(TransactionNamingStrategy.valueOf(arguments[1]))
                // The highest value that is allowed. The test ends sooner, so Flink itself must end
                // the transactions of a killed job.
                .setProperty("transaction.timeout.ms", "900000")
                .build();

        // With one subtask, each transaction spans all partitions.
        var flink = StreamExecutionEnvironment.createLocalEnvironment(1, settings);
        flink.fromSource(source, WatermarkStrategy.noWatermarks(), "input").uid("input")
                .transform("freezer", Types.STRING, new Freezer())
                .sinkTo(sink).uid("output");
        flink.execute();
    }

    // After an input that ends with `freeze`, blocks the task between its next checkpoint and that
    // checkpoint's commit.
    static class Freezer extends AbstractStreamOperator<String> implements OneInputStreamOperator<String, String> {
        private boolean isDue;

        public void processElement(StreamRecord<String> input) {
            isDue |= input.getValue().endsWith("freeze");
            output.collect(input);
        }

        public void prepareSnapshotPreBarrier(long checkpoint) {
            if (!isDue) return;
            getContainingTask().getMailboxExecutorFactory().createExecutor(0).execute(() -> {
                System.out.println("frozen at chk-" + checkpoint + ".");
                Thread.sleep(Long.MAX_VALUE);
            }, "freeze");
        }
    }
}

// The sink connector of debezium.py. Appends the value of each record to the file that the setting `file` names.

import java.io.FileWriter;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.util.Collection;
import java.util.List;
import java.util.Map;
import org.apache.kafka.common.config.ConfigDef;
import org.apache.kafka.connect.sink.SinkConnector;
import org.apache.kafka.connect.sink.SinkRecord;
import org.apache.kafka.connect.sink.SinkTask;

public class FileSink extends SinkConnector {
    private Map<String, String> settings;

    public String version() { return "1"; }
    public ConfigDef config() { return new ConfigDef(); }
    public void start(Map<String, String> settings) { this.settings = settings; }
    public void stop() {}
    public Class<AppendTask> taskClass() { return AppendTask.class; }
    public List<Map<String, String>> taskConfigs(int tasksMax) { return List.of(settings); }

    public static class AppendTask extends SinkTask {
        private String path;

        public String version() { return "1"; }
        public void start(Map<String, String> settings) { path = settings.get("file"); }
        public void stop() {}

        public void put(Collection<SinkRecord> records) {
            try (var file = new FileWriter(path, true)) {
                for (var record : records) file.write(record.value() + "\n");
            } catch (IOException error) {
                throw new UncheckedIOException(error);
            }
        }
    }
}

// Runs Kafka's command-line tools in one JVM, for kafka_tools.py.
//
// Each line of the input is a class below `org.apache.kafka.tools` and its arguments, with tabs between them. The answer
// is the tool's output, and a line with `@exit` and its exit code.

import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.lang.reflect.InvocationTargetException;
import java.util.Arrays;
import java.util.Objects;
import org.apache.kafka.common.utils.internals.Exit;

public class KafkaTools {
    static Integer exitCode;

    public static void main(String[] unused) throws Exception {
        System.setErr(System.out);
        Exit.setExitProcedure((code, message) -> {
            exitCode = Objects.requireNonNullElse(exitCode, code);
            if (code != 0) throw new IllegalStateException("the tool has failed");
        });
        BufferedReader input = new BufferedReader(new InputStreamReader(System.in));
        for (String line; (line = input.readLine()) != null; ) {
            String[] words = line.split("\t");
            Object arguments = Arrays.copyOfRange(words, 1, words.length);
            exitCode = null;
            try {
                Class.forName("org.apache.kafka.tools." + words[0]).getMethod("main", String[].class).invoke(null, arguments);
            } catch (InvocationTargetException failure) {
                System.out.println(failure.getCause());
                exitCode = Objects.requireNonNullElse(exitCode, 1);
            }
            System.out.println("\n@exit " + Objects.requireNonNullElse(exitCode, 0));
        }
        Runtime.getRuntime().halt(0);
    }
}

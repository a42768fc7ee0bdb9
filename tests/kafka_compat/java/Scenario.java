import java.io.PrintStream;
import java.time.Duration;
import java.util.*;
import java.util.concurrent.*;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.*;

/** Clients and reporting for the Java scenarios. */
class Scenario {
    static final PrintStream RESULTS = System.out;
    static final Duration POLL = Duration.ofMillis(100);
    static String address, prefix;
    static Admin admin;

    static void start(String[] arguments) {
        address = arguments[0];
        prefix = arguments[1];
        System.setOut(System.err);
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> {
            error.printStackTrace();
            Runtime.getRuntime().halt(1);
        });
        admin = Admin.create(settings());
    }

    static void report(String step, Object result) {
        RESULTS.println(step + " => " + result);
    }

    /** Reports the result of an action that may fail, or the class of its root cause. */
    static void attempt(String step, Callable<?> action) {
        try {
            report(step, action.call());
        } catch (Exception error) {
            Throwable cause = error;
            while (cause.getCause() != null) cause = cause.getCause();
            report(step, cause.getClass().getSimpleName());
        }
    }

    static Properties settings(String... pairs) {
        var settings = new Properties();
        settings.put("bootstrap.servers", address);
        for (int i = 0; i < pairs.length; i += 2) settings.put(pairs[i], pairs[i + 1]);
        return settings;
    }

    static KafkaProducer<String, String> producer(String... pairs) {
        return new KafkaProducer<>(settings(pairs), new StringSerializer(), new StringSerializer());
    }

    static KafkaConsumer<String, String> consumer(String... pairs) {
        var settings = settings(pairs);
        settings.putIfAbsent("auto.offset.reset", "earliest");
        return new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
    }

    /** Creates a topic and waits for its leader, by which time all earlier metadata changes are visible too. */
    static String topic(String name, int partitions) throws Exception {
        admin.createTopics(List.of(new NewTopic(prefix + name, partitions, (short) 1))).all().get();
        while (!admin.listTopics().names().get().contains(prefix + name)) Thread.sleep(10);
        admin.listOffsets(Map.of(new TopicPartition(prefix + name, 0), OffsetSpec.latest())).all().get();
        return prefix + name;
    }
}

import java.util.List;
import org.apache.kafka.common.TopicPartition;

/** The Java consumer as a reader for the `compacted` and `transaction-readers` scenarios. */
class Read extends Scenario {
    public static void main(String[] arguments) {
        start(arguments);
        try (var consumer = consumer("isolation.level", arguments[2])) {
            consumer.assign(List.of(new TopicPartition(arguments[1], 0)));
            while (true) {
                for (var record : consumer.poll(POLL)) {
                    RESULTS.println(record.offset() + " " + record.key() + " " + record.serializedValueSize());
                    if (record.key().equals("end")) return;
                }
            }
        }
    }
}

import java.util.List;

/** The Java consumer in the `handover` check. It prints the offset of its first record. */
class Newcomer extends Scenario {
    public static void main(String[] arguments) {
        address = arguments[1];
        try (var consumer = consumer("group.protocol", arguments[0], "group.id", arguments[2], "max.poll.interval.ms", "15000")) {
            consumer.subscribe(List.of(arguments[3]));
            while (true) {
                for (var record : consumer.poll(POLL.multipliedBy(10))) {
                    RESULTS.println(record.offset());
                    return;
                }
            }
        }
    }
}

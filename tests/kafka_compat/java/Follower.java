import java.util.List;

/** The Java consumer in the `incident` check. It prints the partition and offset of every record. */
class Follower extends Scenario {
    public static void main(String[] arguments) {
        address = arguments[1];
        var assignors = "org.apache.kafka.clients.consumer.CooperativeStickyAssignor";
        var option = switch (arguments[0]) {
            case "cooperative" -> List.of("partition.assignment.strategy", assignors);
            case "848" -> List.of("group.protocol", "consumer");
            default -> List.of("group.protocol", "classic");
        };
        try (var consumer = consumer(option.get(0), option.get(1), "group.id", arguments[2], "enable.auto.commit", "true")) {
            consumer.subscribe(List.of(arguments[3]));
            while (true) {
                for (var record : consumer.poll(POLL.multipliedBy(10))) {
                    RESULTS.println(record.partition() + " " + record.offset());
                }
            }
        }
    }
}

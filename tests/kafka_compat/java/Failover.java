import java.util.*;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;

/** A producer and two consumers that run through a failover. See `tests/support/backup/applications.py`. */
class Failover extends Scenario {
    public static void main(String[] arguments) {
        start(arguments);
        new Thread(() -> consume("assigned")).start();
        new Thread(() -> consume("member")).start();
        var producer = producer();
        for (var lines = new Scanner(System.in); lines.hasNextLine();) {
            var value = lines.nextLine();
            try {
                producer.send(new ProducerRecord<>(prefix, value)).get();
                RESULTS.println("acknowledged " + value);
            } catch (Exception error) {
                RESULTS.println("error " + error);
            }
        }
    }

    static void consume(String role) {
        var consumer = consumer("group.id", "java-" + role);
        if (role.equals("member")) consumer.subscribe(List.of(prefix));
        else consumer.assign(List.of(new TopicPartition(prefix, 0)));
        while (true) {
            for (var record : consumer.poll(POLL)) RESULTS.println(role + " " + record.value());
        }
    }
}

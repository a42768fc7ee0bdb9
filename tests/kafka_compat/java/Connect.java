import java.net.http.*;
import java.util.*;
import java.util.concurrent.*;
import java.util.concurrent.atomic.AtomicInteger;
import org.apache.kafka.common.config.ConfigDef;
import org.apache.kafka.connect.cli.ConnectDistributed;
import org.apache.kafka.connect.connector.Task;
import org.apache.kafka.connect.data.Schema;
import org.apache.kafka.connect.sink.*;
import org.apache.kafka.connect.source.*;

/**
 * Distributed Kafka Connect with a source and a sink. Workers join, leave and are all replaced, so that the connectors
 * and their offsets must come from the broker.
 */
public class Connect extends Scenario {
    static final int STEP = 300;
    static final AtomicInteger available = new AtomicInteger();
    static final Queue<String> received = new ConcurrentLinkedQueue<>();
    static final HttpClient HTTP = HttpClient.newHttpClient();

    public static void main(String[] arguments) throws Exception {
        start(arguments);
        String topic = topic("numbers", 4);
        var first = worker();
        create(first, "source", "\"connector.class\": \"Connect$Numbers\", \"topic\": \"" + topic + "\"");
        create(first, "sink", "\"connector.class\": \"Connect$Collector\", \"topics\": \"" + topic + "\"");
        transfer("one worker");
        var second = worker();
        transfer("two workers");
        first.stop();
        transfer("after the leader left");
        second.stop();
        var third = worker();
        transfer("after a restart");
        report("source offsets", awaitOffset(third));
        report("delete", call(third, "DELETE", "connectors/" + prefix + "sink", "").statusCode());
        third.stop();
        report("topics", admin.listTopics().names().get().stream().filter(t -> t.startsWith(prefix)).sorted().toList());
        Runtime.getRuntime().halt(0);
    }

    static org.apache.kafka.connect.runtime.Connect<?> worker() {
        var settings = new HashMap<>(Map.of(
            "bootstrap.servers", address, "group.id", prefix + "workers", "listeners", "http://127.0.0.1:0",
            "rest.advertised.host.name", "127.0.0.1", "plugin.discovery", "service_load",
            "offset.flush.interval.ms", "200", "scheduled.rebalance.max.delay.ms", "0"));
        for (String part : List.of("key", "value")) {
            settings.put(part + ".converter", "org.apache.kafka.connect.storage.StringConverter");
        }
        for (String store : List.of("config", "offset", "status")) {
            settings.put(store + ".storage.topic", prefix + store);
            settings.put(store + ".storage.replication.factor", "1");
        }
        return new ConnectDistributed().startConnect(settings);
    }

    /** Sends a REST request, and repeats it while the worker is starting or rebalancing. */
    static HttpResponse<String> call(org.apache.kafka.connect.runtime.Connect<?> worker, String method, String path, String body)
        throws Exception {
        var request = HttpRequest.newBuilder(worker.rest().serverUrl().resolve(path)).header("Content-Type", "application/json")
            .method(method, HttpRequest.BodyPublishers.ofString(body)).build();
        while (true) {
            var response = HTTP.send(request, HttpResponse.BodyHandlers.ofString());
            if (!Set.of(404, 409, 503).contains(response.statusCode())) return response;
            Thread.sleep(100);
        }
    }

    static void create(org.apache.kafka.connect.runtime.Connect<?> worker, String name, String settings) throws Exception {
        String body = "{\"tasks.max\": \"2\", " + settings + "}";
        report("create " + name, call(worker, "PUT", "connectors/" + prefix + name + "/config", body).statusCode());
    }

    /** Delivery is at least once, so only distinct records are counted. */
    static void transfer(String step) throws Exception {
        int total = available.addAndGet(STEP);
        while (Set.copyOf(received).size() < total) Thread.sleep(50);
        report(step, Set.copyOf(received).stream().mapToInt(Integer::parseInt).summaryStatistics());
    }

    static String awaitOffset(org.apache.kafka.connect.runtime.Connect<?> worker) throws Exception {
        while (true) {
            String offsets = call(worker, "GET", "connectors/" + prefix + "source/offsets", "").body();
            if (offsets.contains(":" + available.get())) return offsets;
            Thread.sleep(100);
        }
    }

    public static class Numbers extends SourceConnector {
        Map<String, String> settings;

        public String version() { return "1"; }
        public void start(Map<String, String> given) { settings = given; }
        public void stop() {}
        public ConfigDef config() { return new ConfigDef(); }
        public Class<? extends Task> taskClass() { return NumbersTask.class; }
        public List<Map<String, String>> taskConfigs(int limit) { return List.of(settings); }
    }

    public static class NumbersTask extends SourceTask {
        static final Map<String, String> PARTITION = Map.of("source", "numbers");
        String topic;
        long next;

        public String version() { return "1"; }
        public void stop() {}

        public void start(Map<String, String> settings) {
            topic = settings.get("topic");
            var offset = context.offsetStorageReader().offset(PARTITION);
            next = offset == null ? 0 : (Long) offset.get("next");
        }

        public List<SourceRecord> poll() throws InterruptedException {
            var records = new ArrayList<SourceRecord>();
            while (next < available.get()) {
                String number = Long.toString(next++);
                records.add(new SourceRecord(
                    PARTITION, Map.of("next", next), topic, Schema.STRING_SCHEMA, number, Schema.STRING_SCHEMA, number));
            }
            if (records.isEmpty()) Thread.sleep(20);
            return records;
        }
    }

    public static class Collector extends SinkConnector {
        Map<String, String> settings;

        public String version() { return "1"; }
        public void start(Map<String, String> given) { settings = given; }
        public void stop() {}
        public ConfigDef config() { return new ConfigDef(); }
        public Class<? extends Task> taskClass() { return CollectorTask.class; }
        public List<Map<String, String>> taskConfigs(int limit) { return Collections.nCopies(limit, settings); }
    }

    public static class CollectorTask extends SinkTask {
        public String version() { return "1"; }
        public void start(Map<String, String> settings) {}
        public void stop() {}
        public void put(Collection<SinkRecord> records) { records.forEach(record -> received.add((String) record.value())); }
    }
}

import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.util.HashMap;
import java.util.List;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;
import recipes.Config;
import recipes.Core;
import recipes.Election;
import recipes.Lock;
import recipes.Registry;
import recipes.WorkQueue;

/** Runs the Java recipes for the tests. tests/recipes/driver.rs describes the protocol. */
public record Driver(Client client, String actor, BlockingQueue<String[]> inbox) {
    public static void main(String[] args) throws Exception {
        var client = Client.builder().endpoints(args[0]).build();
        var actors = new HashMap<String, Driver>();
        new BufferedReader(new InputStreamReader(System.in)).lines().forEach(line -> {
            var parts = line.split(" ", 2);
            var driver = actors.computeIfAbsent(parts[0], actor -> {
                var started = new Driver(client, actor, new LinkedBlockingQueue<>());
                new Thread(started::run).start();
                return started;
            });
            driver.inbox.add(parts[1].split(" "));
        });
        System.exit(0);
    }

    private void run() {
        try {
            act(receive());
            say("ended");
        } catch (InterruptedException stopped) {
            say("ended");
        } catch (Exception error) {
            error.printStackTrace();
            say("failed");
        }
    }

    private void act(String[] words) throws Exception {
        var name = words[1];
        switch (words[0]) {
            case "lock" -> Lock.withLock(client, name, Long.parseLong(words[2]), this::serve);
            case "campaign" -> Election.campaign(client, name, words[2], Long.parseLong(words[3]), this::serve);
            case "leader" -> Election.followLeader(client, name, leader -> see(leader.stream().toList()));
            case "enqueue" -> say(WorkQueue.enqueue(client, name, words[2], words[3]) ? "added" : "known");
            case "work" -> WorkQueue.work(client, name, Long.parseLong(words[2]), this::handle);
            case "update" -> Config.updateConfig(client, name, words[2], old -> ask("read [" + old.orElse("") + "]")[0]);
            case "config" -> Config.followConfig(
                    client, name, settings -> see(settings.entrySet().stream().map(Object::toString).toList()));
            case "register" -> {
                var registering = Thread.currentThread();
                new Thread(() -> {
                    receive();
                    registering.interrupt();
                }).start();
                Registry.register(client, name, words[2], Long.parseLong(words[3]));
            }
            case "discover" -> Registry.discover(client, name, this::see);
            default -> throw new IllegalArgumentException(words[0]);
        }
    }

    private void serve(Core.Hold hold) throws Exception {
        var order = ask("held " + hold.token());
        while (!order[0].equals("return")) {
            if (order[0].equals("write")) {
                order = ask(hold.commit(Core.put(Core.bytes(order[1]), order[2])) ? "written" : "refused");
            } else {
                hold.lost().await();
                order = ask("lost");
            }
        }
    }

    private String handle(String id, ByteSequence payload, Core.Hold hold) {
        var result = ask("got " + id + " " + Core.text(payload))[0];
        if (result.equals("fail")) {
            throw new IllegalStateException("the task failed");
        }
        return result;
    }

    private void see(List<String> items) {
        ask("sees [" + String.join(",", items) + "]");
    }

    private String[] ask(String text) {
        say(text);
        return receive();
    }

    private void say(String text) {
        System.out.println(actor + " " + text);
    }

    private String[] receive() {
        try {
            return inbox.take();
        } catch (InterruptedException error) {
            throw new IllegalStateException(error);
        }
    }
}

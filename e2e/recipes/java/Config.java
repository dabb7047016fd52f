package recipes;

import static recipes.Core.*;

import io.etcd.jetcd.Client;
import io.etcd.jetcd.KeyValue;
import java.util.Map;
import java.util.Optional;
import java.util.TreeMap;
import java.util.function.Function;

/** Shared configuration. */
public final class Config {
    private Config() {}

    /** Sets a value to {@code change(old)}, and retries after a conflict. */
    public static void updateConfig(Client client, String app, String name, Function<Optional<String>, String> change)
            throws Exception {
        var key = bytes("config/" + app + "/" + name);
        while (true) {
            var old = await(client.getKVClient().get(key)).getKvs().stream().findFirst();
            var write = put(key, change.apply(old.map(kv -> text(kv.getValue()))));
            var ifUnchanged = client.getKVClient().txn().If(modifiedAt(key, old.map(KeyValue::getModRevision).orElse(0L)));
            if (await(ifUnchanged.Then(write).commit()).isSucceeded()) {
                return;
            }
        }
    }

    /** Calls {@code apply} with all settings of an application, as they were at one revision. */
    public static void followConfig(Client client, String app, Body<Map<String, String>> apply) throws Exception {
        var prefix = "config/" + app + "/";
        var follower = new Follower(client, prefix);
        while (true) {
            var settings = new TreeMap<String, String>();
            for (var kv : follower.next()) {
                settings.put(text(kv.getKey()).substring(prefix.length()), text(kv.getValue()));
            }
            apply.accept(settings);
        }
    }
}

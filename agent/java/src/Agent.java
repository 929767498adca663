package metaflow.java;

import java.io.InputStream;
import java.lang.instrument.Instrumentation;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Collections;
import java.util.Map;
import java.util.Set;
import java.util.zip.ZipEntry;
import java.util.zip.ZipFile;

/** The entry point. Hooks do nothing until every step has succeeded, so a failure changes no behavior. */
public final class Agent {
    /** The host's agent recognizes a JVM that has this agent by this file name. */
    private static final String LIBRARY = "libmetaflow-java.so";

    /** The packages with private fields that hooks read, each after its module. */
    private static final String[][] OPENED = {
        {"java.base", "java.io"},
        {"java.base", "java.net"},
        {"java.base", "sun.nio.ch"},
        {"java.base", "sun.security.ssl"},
        {"java.net.http", "jdk.internal.net.http"},
    };

    /** {@code directory} is private to this process's user, and has {@code agent.jar}. */
    public static void agentmain(String directory, Instrumentation instrumentation) throws Exception {
        loadLibrary(Path.of(directory));
        for (String[] opened : OPENED) {
            Module module = ModuleLayer.boot().findModule(opened[0]).orElse(null);
            if (module == null) continue;
            var opens = Map.of(opened[1], Collections.singleton(Agent.class.getModule()));
            instrumentation.redefineModule(module, Set.of(), Map.of(), opens, Set.of(), Map.of());
        }
        initializeClasses(Path.of(directory));
        Transformer.install(instrumentation);
        Connection.findClients();
        Hooks.isEnabled = true;
    }

    private static void loadLibrary(Path directory) throws Exception {
        Path library = directory.resolve(LIBRARY);
        try (ZipFile jar = open(directory);
                InputStream bytes = jar.getInputStream(
                        jar.getEntry("probes-" + System.getProperty("os.arch") + ".so"))) {
            Files.copy(bytes, library);
            System.load(library.toString());
        } finally {
            Files.deleteIfExists(library);
        }
        Probes.call(Probes.NO_REQUEST, 0);
    }

    /** Hooks run where loading a class could deadlock, and the file is deleted after the start. */
    private static void initializeClasses(Path directory) throws Exception {
        try (ZipFile jar = open(directory)) {
            for (ZipEntry entry : Collections.list(jar.entries())) {
                if (!entry.getName().endsWith(".class")) continue;
                Class.forName(entry.getName().replace(".class", "").replace('/', '.'), true, null);
            }
        }
        // This also links the variable handles of the atomic arrays.
        Object task = new Object();
        Handoffs.bind(task, null);
        Handoffs.take(task);
        Context.current();
    }

    private static ZipFile open(Path directory) throws Exception {
        return new ZipFile(directory.resolve("agent.jar").toFile());
    }
}

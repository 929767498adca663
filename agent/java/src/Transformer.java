package metaflow.java;

import java.lang.instrument.ClassFileTransformer;
import java.lang.instrument.Instrumentation;
import java.security.ProtectionDomain;
import java.util.ArrayList;
import java.util.Collections;
import java.util.IdentityHashMap;
import java.util.List;
import java.util.Set;
import org.objectweb.asm.ClassReader;
import org.objectweb.asm.ClassWriter;
import org.objectweb.asm.Opcodes;

/** Patches classes, loaded and future ones. The JVM leaves a class unchanged if this throws. */
final class Transformer implements ClassFileTransformer {
    /** The offset of the low byte of a class file's major version. */
    private static final int VERSION_AT = 7;

    private final Set<Patch> applied = Collections.synchronizedSet(
            Collections.newSetFromMap(new IdentityHashMap<>()));

    /** Throws if the JDK lacks a method that links depend on. */
    static void install(Instrumentation instrumentation) throws Exception {
        for (Patch patch : Patch.REQUIRED) Members.type(patch.type().replace('/', '.'));
        Transformer transformer = new Transformer();
        instrumentation.addTransformer(transformer, true);
        try {
            List<Class<?>> loaded = new ArrayList<>();
            for (Class<?> type : instrumentation.getAllLoadedClasses()) {
                boolean isPatched = !patches(type.getName().replace('.', '/')).isEmpty();
                if (isPatched && instrumentation.isModifiableClass(type)) loaded.add(type);
            }
            instrumentation.retransformClasses(loaded.toArray(new Class<?>[0]));
            for (Patch patch : Patch.REQUIRED) {
                if (transformer.applied.contains(patch)) continue;
                throw new IllegalStateException("cannot patch " + patch.type() + " " + patch.method());
            }
        } catch (Throwable error) {
            instrumentation.removeTransformer(transformer);
            throw error;
        }
    }

    @Override
    public byte[] transform(
            ClassLoader loader, String name, Class<?> loaded, ProtectionDomain domain, byte[] original) {
        List<Patch> patches = name == null ? List.of() : patches(name);
        if (patches.isEmpty() || !seesHooks(loader)) return null;
        // ASM refuses versions newer than itself. It still fails on a constant that it does not know.
        byte[] bytes = original.clone();
        bytes[VERSION_AT] = (byte) Math.min(original[VERSION_AT], Opcodes.V17);
        ClassReader reader = new ClassReader(bytes);
        ClassWriter writer = new ClassWriter(reader, 0);
        Patcher patcher = new Patcher(writer, name, patches);
        reader.accept(patcher, ClassReader.EXPAND_FRAMES);
        if (patcher.applied.isEmpty()) return null;
        byte[] patched = writer.toByteArray();
        patched[VERSION_AT] = original[VERSION_AT];
        applied.addAll(patcher.applied);
        return patched;
    }

    private static List<Patch> patches(String name) {
        List<Patch> found = new ArrayList<>();
        for (Patch patch : Patch.REQUIRED) if (patch.isFor(name)) found.add(patch);
        for (Patch patch : Patch.OPTIONAL) if (patch.isFor(name)) found.add(patch);
        return found;
    }

    /** Module systems such as OSGi hide the boot class path, so their classes could not call a hook. */
    private static boolean seesHooks(ClassLoader loader) {
        try {
            return Class.forName(Hooks.class.getName(), false, loader) == Hooks.class;
        } catch (ClassNotFoundException hidden) {
            return false;
        }
    }
}

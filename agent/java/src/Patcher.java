package metaflow.java;

import static org.objectweb.asm.Opcodes.*;

import java.lang.reflect.Method;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.objectweb.asm.ClassVisitor;
import org.objectweb.asm.FieldVisitor;
import org.objectweb.asm.Label;
import org.objectweb.asm.MethodVisitor;
import org.objectweb.asm.Type;

/**
 * Adds the calls of hooks to one class. They leave the stack and the local variables as they were. The JVM
 * does not verify its own classes, so this throws wherever an operand might not have the expected type.
 */
final class Patcher extends ClassVisitor {
    private static final String HOOKS = Type.getInternalName(Hooks.class);
    private static final Map<String, Type> HOOK_TYPES = new HashMap<>();
    /** The most stack slots that the arguments of a hook take. */
    private static final int OPERAND_SLOTS = 5;

    static {
        for (Method hook : Hooks.class.getMethods()) HOOK_TYPES.put(hook.getName(), Type.getType(hook));
    }

    final List<Patch> applied = new ArrayList<>();
    private final String owner;
    private final List<Patch> patches;
    /** The descriptors of the instance fields that hold references. */
    private final Map<String, String> fields = new HashMap<>();
    private boolean hasFrames;

    Patcher(ClassVisitor next, String owner, List<Patch> patches) {
        super(ASM9, next);
        this.owner = owner;
        this.patches = patches;
    }

    @Override
    public void visit(int version, int access, String name, String signature, String parent, String[] more) {
        hasFrames = (version & 0xffff) >= V1_6;
        super.visit(version, access, name, signature, parent, more);
    }

    @Override
    public FieldVisitor visitField(int access, String name, String descriptor, String generic, Object value) {
        if ((access & ACC_STATIC) == 0 && descriptor.startsWith("L")) fields.put(name, descriptor);
        return super.visitField(access, name, descriptor, generic, value);
    }

    @Override
    public MethodVisitor visitMethod(
            int access, String name, String descriptor, String generic, String[] thrown) {
        MethodVisitor next = super.visitMethod(access, name, descriptor, generic, thrown);
        if ((access & (ACC_ABSTRACT | ACC_NATIVE | ACC_BRIDGE)) != 0) return next;
        String prefixed = (access & ACC_STATIC) == 0 ? name : "static " + name;
        StringBuilder full = new StringBuilder(prefixed).append('(');
        for (Type argument : Type.getArgumentTypes(descriptor)) full.append(letter(argument));
        full.append(')').append(letter(Type.getReturnType(descriptor)));
        List<Patch> own = new ArrayList<>();
        for (Patch patch : patches) {
            if (patch.method().equals(prefixed) || patch.method().contentEquals(full)) own.add(patch);
        }
        applied.addAll(own);
        return own.isEmpty() ? next : new PatchedMethod(next, own);
    }

    private static String letter(Type type) {
        return type.getSort() >= Type.ARRAY ? "L" : type.getDescriptor();
    }

    private final class PatchedMethod extends MethodVisitor {
        private final List<Patch> own;
        /** The start of the code after which {@link Hooks#exit} is due, or null. */
        private Label entered;

        PatchedMethod(MethodVisitor next, List<Patch> own) {
            super(ASM9, next);
            this.own = own;
        }

        @Override
        public void visitCode() {
            super.visitCode();
            for (Patch patch : own) {
                if (patch.at() != Patch.At.RETURN) call(patch, NOP);
                if (patch.at() == Patch.At.AROUND) mv.visitLabel(entered = new Label());
            }
        }

        @Override
        public void visitInsn(int opcode) {
            if (opcode >= IRETURN && opcode <= RETURN) {
                for (Patch patch : own) if (patch.at() == Patch.At.RETURN) call(patch, opcode);
                if (entered != null) exit();
            }
            super.visitInsn(opcode);
        }

        @Override
        public void visitVarInsn(int opcode, int index) {
            if (opcode >= ISTORE && opcode <= ASTORE) requireUnused(index);
            super.visitVarInsn(opcode, index);
        }

        @Override
        public void visitIincInsn(int index, int increment) {
            requireUnused(index);
            super.visitIincInsn(index, increment);
        }

        @Override
        public void visitMaxs(int stack, int locals) {
            if (entered != null) {
                // As the last handler, it gets only the exceptions that leave the method.
                Label handler = new Label();
                mv.visitLabel(handler);
                mv.visitTryCatchBlock(entered, handler, handler, null);
                Object[] thrown = {"java/lang/Throwable"};
                if (hasFrames) mv.visitFrame(F_NEW, 0, new Object[0], 1, thrown);
                exit();
                mv.visitInsn(ATHROW);
            }
            super.visitMaxs(stack + OPERAND_SLOTS, locals);
        }

        private void exit() {
            mv.visitMethodInsn(INVOKESTATIC, HOOKS, "exit", "()V", false);
        }

        /** {@code returns} is the instruction that follows. Hooks take an integer result as a long. */
        private void call(Patch patch, int returns) {
            Type hook = HOOK_TYPES.get(patch.hook());
            for (int at = 0; at < patch.operands().length; at++) {
                String operand = patch.operands()[at];
                if (operand.equals("result")) {
                    mv.visitInsn(returns == LRETURN ? DUP2 : DUP);
                    if (returns == IRETURN) mv.visitInsn(I2L);
                } else if (Character.isDigit(operand.charAt(0))) {
                    mv.visitVarInsn(hook.getArgumentTypes()[at].getOpcode(ILOAD), Integer.parseInt(operand));
                } else if (fields.containsKey(operand)) {
                    mv.visitVarInsn(ALOAD, 0);
                    mv.visitFieldInsn(GETFIELD, owner, operand, fields.get(operand));
                } else {
                    throw new IllegalStateException(owner + " has no field " + operand);
                }
            }
            mv.visitMethodInsn(INVOKESTATIC, HOOKS, patch.hook(), hook.getDescriptor(), false);
        }

        /** A hook at a return needs the arguments as they were passed. */
        private void requireUnused(int index) {
            for (Patch patch : own) {
                boolean isOperand = index == 0 || List.of(patch.operands()).contains(Integer.toString(index));
                if (patch.at() == Patch.At.RETURN && isOperand) {
                    throw new IllegalStateException(owner + " " + patch.method() + " changes an argument");
                }
            }
        }
    }
}

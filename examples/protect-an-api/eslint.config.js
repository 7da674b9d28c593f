import typescript from "typescript-eslint";

export default [{ ignores: ["dist", "**/.venv", "**/target"] }, ...typescript.configs.recommended];

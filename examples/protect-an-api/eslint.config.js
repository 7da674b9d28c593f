import typescript from "typescript-eslint";

export default [{ ignores: ["dist", "paid/**/nestjs.js", "**/.venv", "**/target"] }, ...typescript.configs.recommended];
